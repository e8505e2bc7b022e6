//! Finds the data that an erasure may have left, and says why.

use std::collections::BTreeSet;
use std::slice;
use std::time::Duration;

use inbox_core::__internal::StoredId;
use tokio::time::{Instant, sleep};

use super::erase::Selection;
use super::{Admin, AdminError, Filter, Role};
use crate::db::{InboxDatabase, Search, Timestamped, unidentified_rows};
use crate::observe::AlertKind;
use crate::reports::documents::ProcessReport;
use crate::wording::{quoted, shell_word};

/// The number of rows that are listed from each table.
const MAX_LISTED: usize = 20;

/// How long an erasure waits for a report: somewhat longer than their default interval.
const MAX_REPORT_WAIT: Duration = Duration::from_secs(8);

/// How late a report may be before its process is no longer waited for.
const REPORT_MARGIN: Duration = Duration::from_secs(3);

/// The alerts that quote the error of a message, without saying of which.
const QUOTING: [AlertKind; 9] = [
    AlertKind::Failing,
    AlertKind::BreakerOpen,
    AlertKind::SourceHeld,
    AlertKind::HandlerFault,
    AlertKind::NotStored,
    AlertKind::TransformFailed,
    AlertKind::RelayFailed,
    AlertKind::OutboxBehind,
    AlertKind::OutboxDeadLetters,
];

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Takes the filter as the operator `typed` it.
    pub(super) async fn check_nothing_left(
        &self,
        typed: &Filter,
        selection: &Selection,
        erased: u64,
    ) -> Result<(), AdminError> {
        let mut left = Vec::from_iter(self.arrivals(selection).await?);
        left.extend(self.namesakes(typed, &selection.messages).await?);
        left.extend(self.of_ambiguous_cause(selection).await?);
        left.extend(self.unidentified(&selection.messages).await?);
        let (reports, silent) = self.reports_after(selection).await?;
        let quotes = reports.iter().flat_map(|it| quotes(&it.report, selection));
        left.extend(BTreeSet::from_iter(quotes));
        left.extend(silent.iter().map(|process| {
            format!(
                "the process {} has not reported since the last attempt, whose error may quote the data; erase again \
                 after its next report",
                quoted(process)
            )
        }));
        match left.is_empty() {
            true => Ok(()),
            false => Err(AdminError::PartlyErased { erased, left }),
        }
    }

    /// Describes the rows that the filter's `as_of` has excluded.
    async fn arrivals(&self, selection: &Selection) -> Result<Option<String>, AdminError> {
        let mut count = 0;
        for mut filter in selection.all().cloned() {
            if filter.as_of.take().is_some() {
                count += self.count_with_content(&Selection::of(filter)).await?;
            }
        }
        let rows = if count == 1 { "row has" } else { "rows have" };
        let text = format!("{count} {rows} arrived since the confirmation; erase again");
        Ok((count > 0).then_some(text))
    }

    /// Describes the messages that a search for the same id lists too.
    async fn namesakes(&self, typed: &Filter, erased: &Filter) -> Result<Vec<String>, AdminError> {
        let (all, mut left) = (self.in_every_scope(typed).await?, Vec::new());
        let tenant = typed.selected_tenant();
        for id in all.ids().filter(|id| !erased.includes_message(id, tenant)) {
            let other = Selection::of(typed.with_resolved_ids([id.to_owned()]));
            if self.count_with_content(&other).await? > 0 {
                let (name, command) = (quoted(id), command(id, tenant));
                left.push(format!(
                    "{name} is a separate message; to erase it too, run `{command}`"
                ));
            }
        }
        Ok(left)
    }

    async fn of_ambiguous_cause(&self, selection: &Selection) -> Result<Vec<String>, AdminError> {
        let mut left = Vec::new();
        for cause in &selection.ambiguous {
            let published = Selection::of(Filter::published_by(slice::from_ref(cause)));
            if left.len() < MAX_LISTED && self.count_with_content(&published).await? > 0 {
                let (id, tenant) = StoredId::from_encoded(cause).split();
                let (name, command) = (quoted(id), command(id, tenant));
                left.push(format!(
                    "the messages that {name} has published remain, because another consumer has a separate message \
                     with that id; to erase the data of both, run `{command}`"
                ));
            }
        }
        Ok(left)
    }

    /// Returns the reports once they are newer than the selected messages' attempts, and the processes whose are not.
    ///
    /// A process holds its last error in memory until its next report, even if a retry has succeeded.
    async fn reports_after(
        &self,
        selection: &Selection,
    ) -> Result<(Vec<Timestamped<ProcessReport>>, Vec<String>), AdminError> {
        let (began, mut recent) = (self.now().await?, Vec::new());
        let mut reports = self.reports::<ProcessReport>(u32::MAX).await?;
        let running = reports.iter().filter(|it| it.is_running(began));
        if let Some(oldest) = running.map(|it| it.written_at).min() {
            for filter in selection.all() {
                let filter = &filter.clone().since(oldest).limit(u32::MAX);
                let search = self.read(|conn, statements| {
                    Box::pin(Search::<Db>::new(conn, *statements, filter).all())
                });
                recent.extend(search.await?);
            }
        }
        let is_behind = |row: &&Timestamped<ProcessReport>| {
            let has = |name: &String| row.report.consumers.contains_key(name);
            let mut own = recent
                .iter()
                .filter(|it| it.consumer.as_ref().is_none_or(has));
            row.is_running(began) && own.any(|it| row.written_at < it.time.min(began))
        };
        let waiting = Instant::now();
        loop {
            let waited = waiting.elapsed();
            let is_expected = |row: &Timestamped<ProcessReport>| {
                row.age(began) + waited
                    < row
                        .report
                        .next_in
                        .unwrap_or_default()
                        .saturating_add(REPORT_MARGIN)
            };
            if waited > MAX_REPORT_WAIT || !reports.iter().filter(is_behind).any(is_expected) {
                let silent = reports.iter().filter(is_behind);
                let silent = Vec::from_iter(silent.map(|it| it.report.process.clone()));
                return Ok((reports, silent));
            }
            sleep(Duration::from_millis(200)).await;
            reports = self.reports(u32::MAX).await?;
        }
    }

    async fn unidentified(&self, filter: &Filter) -> Result<Vec<String>, AdminError> {
        let reading = self.read(|conn, statements| {
            Box::pin(unidentified_rows::<Db>(
                conn,
                *statements,
                filter,
                MAX_LISTED + 1,
            ))
        });
        let [waiting, letters] = reading.await?.map(|ids| {
            let listed = Vec::from_iter(ids.iter().take(MAX_LISTED).map(i64::to_string));
            let others = ids.get(MAX_LISTED).map_or("", |_| " and others");
            Some((listed.join(", ") + others, *ids.first()?))
        });
        let waiting = waiting.map(|(ids, first)| {
            format!(
                "waiting messages without an id may hold the data ({ids}); let them run, or check each one, as with \
                 `inbox waiting show {first}`"
            )
        });
        let letters = letters.map(|(ids, first)| {
            format!(
                "dead letters whose id or tenant is unknown may hold the data ({ids}), and a discarded one keeps its \
                 error; delete each one when you no longer need it, as with `inbox dead-letters discard {first} --forget`"
            )
        });
        Ok(Vec::from_iter(waiting.into_iter().chain(letters)))
    }
}

fn command(id: &str, tenant: Option<&str>) -> String {
    let option = tenant.map(|it| format!(" --tenant={}", shell_word(it)));
    let (id, option) = (shell_word(id), option.unwrap_or_default());
    format!("inbox erase {id} --all-consumers{option}")
}

/// Describes the errors in a report that may quote a selected message. A running process would write them again.
fn quotes(report: &ProcessReport, selection: &Selection) -> Vec<String> {
    let may_be_selected = |id: &Option<String>, tenant: &Option<String>| {
        let includes = |id| {
            selection
                .all()
                .any(|it| it.includes_message(id, tenant.as_deref()))
        };
        let tenants = selection.messages.selected_tenant().zip(tenant.as_deref());
        id.as_deref()
            .map_or(tenants.is_none_or(|(one, other)| one == other), includes)
    };
    let mut texts = Vec::new();
    for (name, own) in &report.consumers {
        let (last, overdue) = (own.last_error.as_ref(), own.ages.overdue.as_ref());
        if last.is_some_and(|it| may_be_selected(&it.message_id, &it.tenant))
            || overdue.is_some_and(|it| may_be_selected(&it.message_id, &it.tenant))
        {
            let (subject, command) = match &**name {
                "" => (
                    "a message without a handler".to_owned(),
                    "status".to_owned(),
                ),
                name => (
                    format!("`{name}`"),
                    format!("consumers show {}", shell_word(name)),
                ),
            };
            texts.push(format!(
                "the last error of {subject} may quote the data, and leaves `inbox_reports` within two hours; to check \
                 it, run `inbox {command}`"
            ));
        }
    }
    let last_errors = report.consumers.values().flat_map(|it| &it.last_error);
    let of_others = last_errors.filter(|it| !may_be_selected(&it.message_id, &it.tenant));
    for alert in report.alerts.iter().filter(|it| QUOTING.contains(&it.kind)) {
        if let Some(cause) = &alert.detail.cause
            && !of_others.clone().any(|it| cause.ends_with(&it.text))
        {
            texts.push(format!(
                "the alert {} for {} may quote the data; it leaves `inbox_reports` within an hour after you resolve it",
                serde_json::json!(alert.kind),
                alert.subject.describe()
            ));
        }
    }
    texts
}
