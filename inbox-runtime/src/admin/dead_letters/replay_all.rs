//! Replays every dead letter that matches a query.

use super::replay::{Force, Replay};
use super::store::DeadLetters;
use crate::admin::access::check_name;
use crate::admin::error::OperatorError;
use crate::connection::release;
use crate::db::{DeadLetterOrder, DeadLetterQuery, InboxDatabase};

/// The running totals of [`DeadLetters::replay_all`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ReplayTotals {
    /// Messages that are queued now.
    pub queued: u64,
    /// Messages that waited already, or were in flight.
    pub already_queued: u64,
    /// Messages that were processed before.
    pub duplicates: u64,
    /// Entries that were left as they are, because their replay was refused.
    pub refused: u64,
}

impl ReplayTotals {
    fn count(&mut self, replay: &Result<Replay, OperatorError>) {
        *match replay {
            Ok(Replay::Queued) => &mut self.queued,
            Ok(Replay::AlreadyQueued) => &mut self.already_queued,
            Ok(Replay::Duplicate) => &mut self.duplicates,
            Err(_) => &mut self.refused,
        } += 1;
    }
}

/// One page of a replay of many.
#[derive(Debug)]
#[non_exhaustive]
pub struct ReplayedPage<'a> {
    /// All pages so far, this one included.
    pub totals: ReplayTotals,
    /// The entries of this page and the result of each replay.
    pub entries: &'a [(i64, Result<Replay, OperatorError>)],
}

impl<Db: InboxDatabase> DeadLetters<Db> {
    /// Replays every entry that matches a query, page by page, each in a transaction of its own, the earliest first
    /// whatever the query's order is. Entries created meanwhile are left out. `progress` is called after each page.
    ///
    /// # Errors
    ///
    /// A database error; what was queued until then stays queued, and a second run goes on from there. A
    /// refusal is no error here: `progress` gets it, and the totals count it.
    pub async fn replay_all(
        &self,
        query: &DeadLetterQuery,
        by: &str,
        mut progress: impl FnMut(&ReplayedPage<'_>) + Send,
    ) -> Result<ReplayTotals, OperatorError> {
        check_name(by)?;
        let mut totals = ReplayTotals::default();
        let newest = query
            .clone()
            .order(DeadLetterOrder::NewestFirst)
            .page_size(1);
        let Some(last) = self
            .list(&newest)
            .await?
            .entries
            .first()
            .map(|entry| entry.id)
        else {
            return Ok(totals);
        };
        let mut next = Some(query.clone().order(DeadLetterOrder::OldestFirst));
        while let Some(query) = next {
            let page = self.list(&query).await?;
            next = page.next.filter(|id| *id < last).map(|id| query.after(id));
            let mut session = None;
            let mut entries = Vec::with_capacity(page.entries.len());
            let mut ended = Ok(());
            for entry in page.entries.iter().filter(|entry| entry.id <= last) {
                let replay = self.replay_in(&mut session, entry.id, by, Force::No).await;
                if let Err(error) = &replay {
                    if !error.concerns_one_entry() {
                        ended = replay.map(drop);
                        break;
                    }
                    tracing::warn!(
                        dead_letter = entry.id,
                        by,
                        error = error as &dyn std::error::Error,
                        "a dead letter was not replayed"
                    );
                }
                totals.count(&replay);
                entries.push((entry.id, replay));
            }
            release(session).await;
            progress(&ReplayedPage {
                totals,
                entries: &entries,
            });
            ended?;
        }
        Ok(totals)
    }
}
