//! The acts that take many transactions. Each can be interrupted and run again.

use std::time::SystemTime;

use super::done::Done;
use super::filter::Filter;
use super::handle::Operator;
use crate::admin::access::{commit, limited};
use crate::admin::error::{OperatorError, Subject};
use crate::connection::{ClosedUnlessDone, STATEMENT_LIMIT};
use crate::db::{Expiring, InboxDatabase, Sleepers, SurveyRows};
use crate::maintenance::purge::{BATCH_LIMIT, Sweep, Swept};
use crate::maintenance::reports::Retentions;
use crate::model::PurgePolicy;
use crate::model::in_words;
use crate::observe::Clock;

/// Where the count of expired rows stops, for each table.
const MOST_EXPIRED: u64 = 1_000_000;

type Progress<'a> = &'a (dyn Fn(u64) + Sync);

impl<Db: InboxDatabase> Operator<Db> {
    pub(super) async fn replay_all(
        &self,
        filter: &Filter,
        by: &str,
        progress: Progress<'_>,
    ) -> Result<Done, OperatorError> {
        let (query, mut seen, mut refused) = (filter.query(), 0, Vec::new());
        let replaying = self.dead_letters.replay_all(&query, by, |page| {
            let errors = page
                .entries
                .iter()
                .filter_map(|(_, replay)| replay.as_ref().err());
            refused.extend(errors.map(ToString::to_string));
            seen += page.entries.len() as u64;
            progress(seen);
        });
        let totals = replaying.await?;
        let text = format!(
            "{} queued, {} were queued already, {} were processed before, {} refused",
            totals.queued, totals.already_queued, totals.duplicates, totals.refused
        );
        Ok(Done {
            refused,
            ..Done::new(totals.queued, text)
        })
    }

    pub(super) async fn discard_all(
        &self,
        filter: &Filter,
        by: &str,
        progress: Progress<'_>,
    ) -> Result<Done, OperatorError> {
        let (mut next, mut deleted, mut refused) = (Some(filter.query()), 0, Vec::new());
        while let Some(query) = next {
            let page = self.dead_letters.list(&query).await?;
            for entry in page.entries {
                match self.dead_letters.discard(entry.id, by).await {
                    Ok(_) => deleted += 1,
                    Err(error) if error.concerns_one_entry() => refused.push(error.to_string()),
                    Err(error) => return Err(error),
                }
                progress(deleted);
            }
            next = page.next.map(|id| query.after(id));
        }
        let text = format!("{deleted} deleted, {} refused", refused.len());
        Ok(Done {
            refused,
            ..Done::new(deleted, text)
        })
    }

    pub(super) async fn end_delays(
        &self,
        which: &Sleepers,
        progress: Progress<'_>,
    ) -> Result<Done, OperatorError> {
        let (access, mut next, mut due) = (&*self.access, Some(0), 0);
        while let Some(after) = next {
            let changing = access.change(Subject::Waiting, |session, _| {
                Box::pin(async move {
                    access.begin(session).await?;
                    let ending = async { session.messages().end_delays(which, after).await };
                    let ended = limited(STATEMENT_LIMIT, "the change", ending).await?;
                    commit(session, Subject::Waiting).await?;
                    Ok(ended)
                })
            });
            let (ended, last) = changing.await?;
            (next, due) = (last, due + ended as u64);
            progress(due);
        }
        Ok(match due {
            0 => Done::new(
                0,
                "no such message waits for a retry; it may be due already, or name its own time",
            ),
            _ => Done::new(due, format!("{due} due now")),
        })
    }

    pub(super) async fn count_expired(&self) -> Result<(u64, String), OperatorError> {
        let (retentions, cutoffs) = self.cutoffs().await?;
        let (mut count, mut is_more) = (0, false);
        for (rows, cutoff) in cutoffs {
            let counting = self.access.read(|conn, statements| {
                Box::pin(async move {
                    SurveyRows::<Db>::new(conn, *statements)
                        .expired(rows, cutoff, MOST_EXPIRED)
                        .await
                })
            });
            let expired = counting.await?;
            (count, is_more) = (count + expired, is_more || expired == MOST_EXPIRED);
        }
        let claims = retentions.0.get(&Expiring::Claims);
        let claims = claims
            .map(|time| format!(" (claims: {})", in_words(*time)))
            .unwrap_or_default();
        let more = if is_more { " or more" } else { "" };
        Ok((
            count,
            format!("purge {count}{more} rows that are older than their retention{claims}"),
        ))
    }

    pub(super) async fn purge(&self, progress: Progress<'_>) -> Result<Done, OperatorError> {
        let (policy, mut removed) = (PurgePolicy::default(), 0);
        for (rows, cutoff) in self.cutoffs().await?.1 {
            let mut sweep = Sweep::new(rows, policy);
            loop {
                let (mut conn, batch) = (
                    ClosedUnlessDone::new(self.access.pool.acquire().await?),
                    sweep.batch(cutoff),
                );
                let purged = limited(
                    BATCH_LIMIT,
                    "the purge",
                    self.access.layout.purge(&mut conn.conn, &batch),
                )
                .await?;
                conn.done();
                // If an inbox has its turn, ours comes after it.
                if matches!(sweep.note(purged), Swept::Wholly) {
                    break;
                }
                progress(removed + sweep.removed);
                tokio::time::sleep(policy.pause).await;
            }
            removed += sweep.removed;
        }
        Ok(Done::new(
            removed,
            format!("{removed} removed; rows that a dead letter or a waiting message needs stay"),
        ))
    }

    /// By the longest retention that an inbox has stored, and the earlier of the database's clock and this machine's.
    async fn cutoffs(&self) -> Result<(Retentions, Vec<(Expiring, SystemTime)>), OperatorError> {
        let retentions = Retentions::longest(self.reports(u32::MAX).await?);
        if retentions.0.is_empty() {
            return Err(OperatorError::NoRetention);
        }
        let clock = Clock::new(std::time::Duration::ZERO);
        clock.note(self.now().await?);
        let cutoffs = retentions
            .0
            .iter()
            .map(|(rows, time)| (*rows, clock.cutoff(*time)))
            .collect();
        Ok((retentions, cutoffs))
    }
}
