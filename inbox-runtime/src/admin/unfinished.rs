//! Adds the error of one of their rows to the alerts for dead letters, blocked keys and the outbox.

use super::{Admin, AdminError, Filter, Role};
use crate::db::{DeadLetterRows, InboxDatabase, OutboxEntry, OutboxState, RowCounts, Tally};
use crate::observe::{Alert, AlertKind, outbox_problems};
use crate::reports::verdict::Facts;
use crate::wording::{excerpt, number};

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    pub(super) async fn explain_dead_letters(
        &self,
        alerts: &mut [Alert],
        counts: &RowCounts,
    ) -> Result<(), AdminError> {
        let ids = &Vec::from_iter(counts.dead_letters.iter().map(|it| it.example));
        if ids.is_empty() {
            return Ok(());
        }
        let reading = self.read(|conn, statements| {
            Box::pin(DeadLetterRows::<Db>::new(conn, *statements).failures(ids))
        });
        let failures = reading.await?;
        for (alert, found) in with_tallies(alerts, AlertKind::DeadLetters, &counts.dead_letters) {
            if let Some(failure) = failures.get(&found.example) {
                let (alike, failure) = (number(found.alike), excerpt(failure));
                alert.detail.cause = Some(format!("largest cause ({alike}): {failure}"));
            }
        }
        Ok(())
    }

    pub(super) async fn explain_blocked(
        &self,
        alerts: &mut [Alert],
        counts: &RowCounts,
    ) -> Result<(), AdminError> {
        let ids = &Vec::from_iter(counts.dead_heads.iter().map(|it| it.example));
        if ids.is_empty() {
            return Ok(());
        }
        let failures = self
            .read_messages(|rows, _| Box::pin(rows.failures(ids)))
            .await?;
        for (alert, heads) in with_tallies(alerts, AlertKind::BlockedKeys, &counts.dead_heads) {
            let id = heads.example;
            if let Some(failure) = failures.get(&id) {
                alert.detail.cause =
                    Some(format!("last error of message {id}: {}", excerpt(failure)));
            }
            alert.detail.remedy = Some(format!(
                "run `inbox blocked resume {id}` to try again, or `inbox blocked skip {id}` to continue without that \
                 message"
            ));
        }
        Ok(())
    }

    pub(super) async fn explain_outbox(
        &self,
        alerts: &mut [Alert],
        facts: &Facts<'_>,
    ) -> Result<(), AdminError> {
        let size = facts.counts.unfinished.outbox;
        let has_relay = facts.running().iter().any(|report| report.has_relay);
        if outbox_problems(size, [None, None])
            .iter()
            .all(|(_, it)| it.is_none())
        {
            return Ok(());
        }
        let dead = self.oldest_failure(OutboxState::Dead).await?;
        let of_lag = if let Some(deferred) = self.oldest_failure(OutboxState::Deferred).await? {
            Some(deferred)
        } else if let Some(resending) = self.oldest_failure(OutboxState::Resending).await? {
            Some(format!(
                "a resend is failing (see `inbox outbox cancel-resend`); {resending}"
            ))
        } else if !has_relay {
            // A report does not say whether its process relays local messages.
            let text = "no running process sends to a broker; if the messages are for one, add `.relay(..)`. If they \
                are local, check the log of their consumer, or add a `SourceConfig::local()` source if it has none";
            Some(text.to_owned())
        } else {
            let blocking = dead.as_ref().filter(|_| size.deferred > 0);
            blocking.map(|dead| format!("messages wait behind a dead letter; {dead}"))
        };
        for (kind, detail) in outbox_problems(size, [dead, of_lag]) {
            if let Some((alert, detail)) = alerts.iter_mut().find(|it| it.kind == kind).zip(detail)
            {
                alert.detail = detail;
            }
        }
        Ok(())
    }

    /// Quotes the error of the oldest outbox message in a state, if it has one.
    async fn oldest_failure(&self, state: OutboxState) -> Result<Option<String>, AdminError> {
        let first = &Filter::new().limit(1);
        let reading = self.read_outbox(move |rows, _| Box::pin(rows.list(state, first)));
        let quote = |entry: &OutboxEntry| {
            let failure = excerpt(entry.failure.as_deref()?);
            Some(format!("last error of message {}: {failure}", entry.id))
        };
        Ok(reading.await?.first().and_then(quote))
    }
}

/// Returns the alerts of one kind, each with the rows that it is about.
fn with_tallies<'a>(
    alerts: &'a mut [Alert],
    kind: AlertKind,
    tallies: &'a [Tally],
) -> impl Iterator<Item = (&'a mut Alert, &'a Tally)> {
    alerts
        .iter_mut()
        .filter(move |it| it.kind == kind)
        .filter_map(|alert| {
            let tally = tallies
                .iter()
                .find(|it| it.consumer == alert.subject.consumer)?;
            Some((alert, tally))
        })
}
