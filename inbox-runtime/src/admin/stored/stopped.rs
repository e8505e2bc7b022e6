//! Lists, resumes and skips the dead heads that hold up their aggregates.

use super::store::StoredMessages;
use crate::admin::access::{check_name, commit};
use crate::admin::dead_letters::Replay;
use crate::admin::error::{OperatorError, Subject};
use crate::db::{InboxDatabase, Session, StoppedAggregate};

const PAGE_SIZE: usize = 50;

/// Some stopped aggregates, the oldest head first.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoppedPage {
    /// At most 50 aggregates.
    pub aggregates: Vec<StoppedAggregate>,
    /// What to pass as `after` for the next page; `None` on the last page.
    pub next: Option<i64>,
}

impl<Db: InboxDatabase> StoredMessages<Db> {
    /// One page of the stopped aggregates of one consumer, or of all. `after` is the previous page's `next`.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn stopped(
        &self,
        consumer: Option<&str>,
        after: Option<i64>,
    ) -> Result<StoppedPage, OperatorError> {
        let mut aggregates = self
            .read_stopped(consumer, after.unwrap_or(0), PAGE_SIZE + 1)
            .await?;
        let has_more = aggregates.len() > PAGE_SIZE;
        aggregates.truncate(PAGE_SIZE);
        let next = aggregates.last().filter(|_| has_more).map(|last| last.head);
        Ok(StoppedPage { aggregates, next })
    }

    /// Runs the [`head`](StoppedAggregate::head) of a stopped aggregate again, and after it what waits: this is the
    /// [replay](crate::dead_letters::DeadLetters::replay) of its dead letter. If it fails permanently once more, the
    /// aggregate is stopped again. After [`Replay::Duplicate`] it is still stopped; [`skip`](Self::skip) the head then.
    ///
    /// # Errors
    ///
    /// [`OperatorError::NotStopped`], [`OperatorError::NoDeadLetter`], and those of the replay.
    pub async fn resume(&self, head: i64, by: &str) -> Result<Replay, OperatorError> {
        let letter = self.stopped_by(head).await?.dead_letter;
        let letter = letter.ok_or(OperatorError::NoDeadLetter { head })?;
        self.dead_letters().replay(letter.id, by).await
    }

    /// Lets a stopped aggregate go on without its [`head`](StoppedAggregate::head). `by` says who did it, for the log
    /// (1 to 255 bytes). The dead letter stays open; if it is replayed later, it runs after those that passed it.
    ///
    /// # Errors
    ///
    /// [`OperatorError::NotStopped`], so that a second call never skips a second message; or a database error.
    pub async fn skip(&self, head: i64, by: &str) -> Result<(), OperatorError> {
        check_name(by)?;
        let aggregate = &self.stopped_by(head).await?;
        self.access()
            .change(Subject::Head(head), |session, _| {
                Box::pin(self.try_skip(session, aggregate))
            })
            .await?;
        tracing::info!(
            consumer = aggregate.consumer,
            message_id = aggregate.message_id,
            by,
            "the dead head of an aggregate was skipped"
        );
        Ok(())
    }

    async fn try_skip(
        &self,
        session: &mut Session<Db>,
        aggregate: &StoppedAggregate,
    ) -> Result<(), OperatorError> {
        let head = aggregate.head;
        self.access().begin(session).await?;
        if !session.messages().skip(aggregate).await? {
            return Err(OperatorError::NotStopped { head });
        }
        commit(session, Subject::Head(head)).await
    }

    async fn stopped_by(&self, head: i64) -> Result<StoppedAggregate, OperatorError> {
        let mut found = self.read_stopped(None, head.saturating_sub(1), 1).await?;
        let found = found.pop().filter(|aggregate| aggregate.head == head);
        found.ok_or(OperatorError::NotStopped { head })
    }

    async fn read_stopped(
        &self,
        consumer: Option<&str>,
        after: i64,
        most: usize,
    ) -> Result<Vec<StoppedAggregate>, OperatorError> {
        self.access()
            .read_rows(|rows, _| Box::pin(rows.stopped(consumer, after, most)))
            .await
    }
}
