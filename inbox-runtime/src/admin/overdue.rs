//! Explains why a consumer's oldest overdue message has not finished.

use std::fmt;
use std::time::Duration;

use super::{Admin, AdminError, Role};
use crate::db::{BlockingSession, ConsumerRow, InboxDatabase, WaitingDetails, WaitingState};
use crate::observe::{Alert, AlertDetail, AlertKind};
use crate::reports::documents::ProcessReport;
use crate::reports::verdict::{Facts, Overdue};
use crate::wording::{excerpt, quoted, shell_word, span};

/// The age at which a transaction's snapshot is worth naming, unless a consumer's threshold is lower.
const OLD_SNAPSHOT: Duration = Duration::from_mins(1);

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// If the inbox `is_locked`, an alert advises nothing about its message, because only the lock's holder can help.
    pub(super) async fn explain_overdue(
        &self,
        alerts: &mut [Alert],
        facts: &Facts<'_>,
        records: &[ConsumerRow],
        is_locked: bool,
    ) -> Result<(), AdminError> {
        for alert in alerts.iter_mut().filter(|it| it.kind == AlertKind::Overdue) {
            match facts.overdue(consumer_of(alert)) {
                Some((Overdue::Row(id), age, _)) => {
                    let reading =
                        self.read_messages(move |rows, _| Box::pin(rows.read_unfinished(id)));
                    let Some(message) = reading.await? else {
                        let owner = alert.subject.describe();
                        let symptom =
                            format!("a message of {owner} was unfinished for {}", span(age));
                        alert.detail = AlertDetail::new(symptom)
                            .cause("it has ended since the last count, but others may be overdue")
                            .remedy("look again in a few seconds");
                        continue;
                    };
                    let (cause, remedy) =
                        describe_row(&message, &facts.running(), records, is_locked);
                    (alert.detail.cause, alert.detail.remedy) = (Some(cause), remedy);
                }
                Some((Overdue::InProcess(process, delivery), ..)) => {
                    let message = identify(
                        delivery.message_id.as_deref(),
                        delivery.tenant.as_deref(),
                        delivery.handler.as_deref(),
                    );
                    alert.detail.cause = Some(format!(
                        "{message}, in the process {process}; {}",
                        delivery.cause
                    ));
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Finds the database sessions that may have caused these alerts.
    pub(super) async fn blocking_sessions(
        &self,
        alerts: &[Alert],
        facts: &Facts<'_>,
    ) -> Vec<BlockingSession> {
        // The less urgent kinds can last for days, and any brief lock would be shown with them.
        if alerts.iter().all(|it| it.kind > AlertKind::Overdue) {
            return Vec::new();
        }
        let slow = alerts.iter().filter(|it| is_slow(it));
        let threshold = slow.map(|it| facts.threshold(consumer_of(it))).min();
        let min_age = threshold.map_or(OLD_SNAPSHOT, |it| it.min(OLD_SNAPSHOT));
        let reading = self.read(move |conn, statements| {
            Box::pin(Db::blocking_sessions(
                conn,
                &Db::table_names(statements).plain,
                min_age,
            ))
        });
        // The role may not be allowed to read the server's views. The alerts hold without them.
        let mut sessions = reading.await.unwrap_or_default();
        // An old snapshot makes nothing fail.
        sessions.retain(|it| it.holds_lock || threshold.is_some());
        sessions
    }
}

impl fmt::Display for BlockingSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.process {
            Some(id) => write!(f, "the database session with process id {id}")?,
            None => f.write_str("a prepared transaction")?,
        }
        if let Some(name) = &self.application {
            write!(f, " (application {})", quoted(name))?;
        }
        f.write_str(match self.holds_lock {
            true => " holds a lock that the inbox waits for",
            false => " holds an old snapshot",
        })?;
        match self.age {
            Some(age) => write!(f, ", and its transaction began {} ago", span(age)),
            None => Ok(()),
        }
    }
}

/// Returns the cause and the remedy for an overdue row.
fn describe_row(
    message: &WaitingDetails,
    running: &[&ProcessReport],
    records: &[ConsumerRow],
    is_locked: bool,
) -> (String, Option<String>) {
    let (entry, id) = (&message.entry, message.entry.id);
    let is_local = records
        .iter()
        .any(|it| it.is_local_source(&entry.consumer, &message.source));
    let (state, remedy) = match (&entry.failure, entry.state) {
        _ if let Some((state, remedy)) = unmatched(message, running, is_local) => (state, Some(remedy)),
        (_, WaitingState::Queued) => (
            "it is the first of its ordering key, but the key has not advanced to it".to_owned(),
            Some(format!("run `inbox waiting show {id}`")),
        ),
        (Some(failure), _) => (
            format!("last error: {}", excerpt(failure)),
            (!is_locked).then(|| {
                format!(
                    "run `inbox waiting retry {id}` to try again, or `inbox waiting dead-letter {id}` to continue \
                     without it"
                )
            }),
        ),
        (None, _) => ("it has recorded no error".to_owned(), None),
    };
    let identity = identify(
        entry.message_id.as_deref(),
        entry.tenant.as_deref(),
        handler_of(message, running),
    );
    (format!("{identity}; {state}"), remedy)
}

const fn is_slow(alert: &Alert) -> bool {
    matches!(alert.kind, AlertKind::Overdue | AlertKind::Behind)
}

fn consumer_of(alert: &Alert) -> &str {
    alert.subject.consumer.as_deref().unwrap_or_default()
}

fn identify(id: Option<&str>, tenant: Option<&str>, handler: Option<&str>) -> String {
    let mut text = id.map_or("no id yet".to_owned(), |id| format!("id {}", quoted(id)));
    text.extend(tenant.map(|it| format!(", tenant {}", quoted(it))));
    text.extend(handler.map(|it| format!(", handler {it}")));
    text
}

fn handler_of<'r>(message: &WaitingDetails, running: &[&'r ProcessReport]) -> Option<&'r str> {
    let takes = |names: &[String], name: Option<&String>| {
        names.is_empty() || name.is_some_and(|it| names.contains(it))
    };
    let handler = running.iter().flat_map(|it| &it.handlers).find(|it| {
        it.consumer == message.entry.consumer
            && takes(&it.sources, Some(&message.source))
            && takes(&it.types, message.message_type.as_ref())
    });
    Some(&handler?.name)
}

/// Returns the cause and the remedy for an overdue message, if no running process can lease it.
fn unmatched(
    message: &WaitingDetails,
    running: &[&ProcessReport],
    is_local: bool,
) -> Option<(String, String)> {
    let (consumer, source) = (&message.entry.consumer, &message.source);
    let all = running.iter().flat_map(|report| &report.leases);
    let own = Vec::from_iter(all.filter(|it| it.consumer == *consumer));
    if running.is_empty() || own.iter().any(|it| it.matches(message)) {
        return None;
    }
    let type_name = message.message_type.as_deref().unwrap_or_default();
    let mut types = own.iter().flat_map(|it| &it.types);
    let what = format!(
        "no running handler of `{consumer}` takes its waiting messages from the source `{source}` with the type \
         {}",
        quoted(type_name)
    );
    if own.is_empty() {
        let remedy = format!(
            "start a version that does, because no other consumer can take them (see \"Renaming a consumer\" in the \
             guide); if it was retired, run `inbox waiting dead-letter --consumer {consumer}`"
        );
        return Some((what, remedy));
    }
    // The messages of the source's other types must stay where they are.
    let of_type = match types.any(|(of, _)| of == source) {
        true => format!(" --type={}", shell_word(type_name)),
        false => String::new(),
    };
    let change = match (of_type.is_empty(), is_local) {
        (true, _) => "--to-source NAME",
        (false, true) => "--to-type NAME",
        (false, false) => "--to-source NAME --to-type NAME",
    };
    // The consumer's messages from other sources would match too.
    let retiring = match is_local && !of_type.is_empty() {
        true => format!(
            "; if it was retired, run `inbox waiting dead-letter --consumer {consumer}{of_type}`"
        ),
        false => String::new(),
    };
    let remedy = format!(
        "start a version that does, or if the source or type was renamed, run `inbox waiting reassign \
         --consumer {consumer} --source {}{of_type} {change}`{retiring}",
        shell_word(source)
    );
    Some((what, remedy))
}
