//! The alerts for dead letters, blocked keys and the outbox. Each quotes the error of one of its rows.

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::{Admin, AdminError, Filter};
use crate::db::{
    DeadLetterRows, InboxDatabase, OutboxEntry, OutboxRows, OutboxSize, OutboxState, RowCounts,
    Tally,
};
use crate::observe::{Alert, AlertKind, Subject, outbox_problems};
use crate::reports::documents::{ProcessReport, elapsed};
use crate::wording::{count_of, excerpt, number};

impl<Db: InboxDatabase> Admin<Db> {
    pub(super) async fn dead_letter_alerts(
        &self,
        counts: &RowCounts,
    ) -> Result<Vec<Alert>, AdminError> {
        let ids = &Vec::from_iter(counts.dead_letters.iter().map(|it| it.example));
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let reading = self.read(|conn, statements| {
            Box::pin(DeadLetterRows::<Db>::new(conn, *statements).failures(ids))
        });
        let failures = reading.await?;
        let alerts = counts.dead_letters.iter().map(|found| {
            let count = at_least(found, counts.unfinished.dead_letters, "open dead letter");
            let mut detail = match &found.consumer {
                Some(name) => format!("the consumer `{name}` has {count} to replay or discard"),
                None => format!("{count} reached no consumer"),
            };
            if let Some(failure) = failures.get(&found.example) {
                let (alike, failure) = (number(found.alike), excerpt(failure));
                detail += &format!("; largest cause ({alike}): {failure}");
            }
            alert(AlertKind::DeadLetters, found, detail)
        });
        Ok(alerts.collect())
    }

    /// Finds the keys that are blocked by a dead letter, or by retries that have taken too long.
    pub(super) async fn blocked_alerts(
        &self,
        counts: &RowCounts,
        running: &[&ProcessReport],
    ) -> Result<Vec<Alert>, AdminError> {
        let mut found = BTreeMap::new();
        for heads in &counts.retrying_heads {
            if is_overdue(heads, running, counts.counted_at) {
                found.insert(&heads.consumer, (heads, false));
            }
        }
        // A consumer has one alert of a kind, and a dead head needs the operator more.
        found.extend(
            counts
                .dead_heads
                .iter()
                .map(|it| (&it.consumer, (it, true))),
        );
        let ids = Vec::from_iter(found.values().map(|(heads, _)| heads.example));
        let failures = self.failures(&ids).await?;
        let alerts = found.into_values().map(|(heads, is_dead)| {
            let (name, id) = (heads.consumer.as_deref().unwrap_or_default(), heads.example);
            let keys = at_least(heads, counts.unfinished.blocked_keys, "ordering key");
            let (by, commands) = match is_dead {
                true => ("dead letters", ["blocked resume", "blocked skip"]),
                false => ("retries", ["waiting retry", "waiting dead-letter"]),
            };
            let [again, without] = commands;
            let detail = format!(
                "the consumer `{name}` has {keys} blocked by {by}{}; run `inbox {again} {id}` to try again, or \
                 `inbox {without} {id}` to continue without that message",
                last_error(&failures, id),
            );
            alert(AlertKind::BlockedKeys, heads, detail)
        });
        Ok(alerts.collect())
    }

    pub(super) async fn outbox_alerts(
        &self,
        counts: &RowCounts,
        running: &[&ProcessReport],
    ) -> Result<Vec<Alert>, AdminError> {
        let size = counts.unfinished.outbox;
        let has_relay = running.iter().any(|report| report.has_relay);
        let raise = |kind, since, detail| Alert::new(kind, Subject::default(), since, detail);
        let mut alerts = Vec::new();
        // Without a relay, a resend never fails, so the lag does not show it.
        if size.resending > 0 && !has_relay {
            let detail = "a resend is waiting for a relay with a publisher; start one, or run \
                `inbox outbox cancel-resend`";
            alerts.push(raise(AlertKind::OutboxBehind, None, detail.to_owned()));
        }
        if outbox_problems(size, [None, None])
            .iter()
            .all(|(_, it)| it.is_none())
        {
            return Ok(alerts);
        }
        let dead = self.oldest_failure(OutboxState::Dead).await?;
        let of_lag = if let Some(waiting) = self.oldest_failure(OutboxState::Waiting).await? {
            Some(waiting)
        } else if let Some(resending) = self.oldest_failure(OutboxState::Resending).await? {
            Some(format!(
                "a resend is failing (see `inbox outbox cancel-resend`); {resending}"
            ))
        } else if !has_relay {
            let text = "no running process has a relay with a publisher; start one, or publish with `.local()`";
            Some(text.to_owned())
        } else {
            let blocking = dead.as_ref().filter(|_| size.waiting > 0);
            blocking.map(|dead| format!("messages wait behind a dead letter; {dead}"))
        };
        for (kind, detail) in outbox_problems(size, [dead, of_lag]) {
            // The outbox does not record when a message became a dead letter.
            let since = counts.counted_at.checked_sub(size.lag);
            let since = since.filter(|_| kind == AlertKind::OutboxBehind);
            alerts.extend(detail.map(|detail| raise(kind, since, detail)));
        }
        Ok(alerts)
    }

    /// Quotes the error of the oldest outbox message in a state, if it has one.
    async fn oldest_failure(&self, state: OutboxState) -> Result<Option<String>, AdminError> {
        let first = &Filter::new().limit(1);
        let reading = self.read(move |conn, statements| {
            Box::pin(async move {
                OutboxRows::<Db>::new(conn, *statements)
                    .list(state, first)
                    .await
            })
        });
        let quote = |entry: &OutboxEntry| {
            let failure = excerpt(entry.failure.as_deref()?);
            Some(format!("last error of message {}: {failure}", entry.id))
        };
        Ok(reading.await?.first().and_then(quote))
    }

    /// Returns the last error of each of these rows of the messages table.
    pub(super) async fn failures(&self, ids: &[i64]) -> Result<BTreeMap<i64, String>, AdminError> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        self.read_messages(|rows, _| Box::pin(rows.failures(ids)))
            .await
    }
}

/// Returns a clause to append to an alert's detail, if the row has an error.
pub(super) fn last_error(failures: &BTreeMap<i64, String>, id: i64) -> String {
    let quote = |failure: &String| format!("; last error of message {id}: {}", excerpt(failure));
    failures.get(&id).map(quote).unwrap_or_default()
}

/// Returns `false` if no process runs the consumer, because that has its own alert.
fn is_overdue(heads: &Tally, running: &[&ProcessReport], now: SystemTime) -> bool {
    let name = heads.consumer.as_deref().unwrap_or_default();
    let mut own = running.iter().filter(|it| it.consumers.contains_key(name));
    own.any(|it| elapsed(heads.since, now) >= it.limits.behind_threshold)
}

fn at_least(found: &Tally, total: u64, noun: &str) -> String {
    match total {
        OutboxSize::MAX_COUNT => format!("at least {}", count_of(found.count, noun)),
        _ => count_of(found.count, noun),
    }
}

fn alert(kind: AlertKind, found: &Tally, detail: String) -> Alert {
    let subject = Subject {
        consumer: found.consumer.clone(),
        ..Subject::default()
    };
    Alert::new(kind, subject, Some(found.since), detail)
}
