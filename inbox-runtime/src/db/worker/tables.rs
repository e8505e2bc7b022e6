//! What a session reads and writes besides its claims.

use std::time::{Duration, SystemTime};

use super::rerun;
use super::session::Session;
use crate::db::database::InboxDatabase;
use crate::db::driver::begin::Begin;
use crate::db::tables::attempts::AttemptRows;
use crate::db::tables::builds::BuildRows;
use crate::db::tables::claim::{self, AttemptCounts, Claim, ClaimKey, ClaimMark};
use crate::db::tables::consumers::ConsumerRows;
use crate::db::tables::dead_letters::DeadLetterRows;
use crate::db::tables::limits::LimitRows;
use crate::db::tables::marks::MarkRows;
use crate::db::tables::outbox::OutboxRows;
use crate::db::tables::relay::RelayRows;
use crate::db::tables::reports::ReportRows;
use crate::db::tables::steps::{self, StepKey, StepRows};
use crate::db::tables::stored::StoredRows;
use crate::db::values::dead_letter::{DeadLetter, ExistingEntry};
use crate::db::values::failure_text::FailureText;

/// Declares a method that returns each table, in the open transaction.
macro_rules! tables {
    ($($method:ident: $rows:ident,)*) => {$(
        pub(crate) fn $method(&mut self) -> $rows<'_, Db> {
            let (conn, statements) = self.backend.parts();
            $rows::new(conn, statements)
        }
    )*};
}

impl<Db: InboxDatabase> Session<Db> {
    tables! {
        attempts: AttemptRows,
        builds: BuildRows,
        consumers: ConsumerRows,
        dead_letters: DeadLetterRows,
        marks: MarkRows,
        messages: StoredRows,
        outbox: OutboxRows,
        limits: LimitRows,
        relay: RelayRows,
        reports: ReportRows,
    }

    /// Returns the database's time.
    pub(crate) async fn now(&mut self) -> sqlx::Result<SystemTime> {
        Db::now(self.backend.parts().0).await
    }

    /// Returns the steps of a message, in the open transaction.
    pub(crate) fn steps<'s>(&'s mut self, key: ClaimKey<'s>) -> StepRows<'s, Db> {
        let (conn, statements) = self.backend.parts();
        StepRows::new(conn, statements, key)
    }

    /// Returns the numbers of the `steps` that have a result or are leased, in the open transaction.
    pub(crate) async fn steps_without_call(
        &mut self,
        steps: &[(usize, &StepKey)],
        max_lease: Duration,
    ) -> sqlx::Result<Vec<usize>> {
        let (conn, statements) = self.backend.parts();
        steps::without_call::<Db>(conn, statements, steps, max_lease).await
    }

    /// Records in a rerun's claim that the rerun has taken effect. Only its handler's transaction may commit that.
    pub(crate) async fn record_rerun(
        &mut self,
        claim: &Claim<'_>,
        mark: ClaimMark,
    ) -> sqlx::Result<()> {
        let (conn, statements) = self.backend.parts();
        rerun::record::<Db>(conn, statements, claim, mark).await
    }

    /// Deletes the claim that the open transaction inserted, and fails if no row was deleted. A committed claim stays.
    pub async fn withdraw_claim(&mut self, key: ClaimKey<'_>) -> sqlx::Result<()> {
        if self.has_committed_claim() {
            return Ok(());
        }
        let (conn, statements) = self.backend.parts();
        claim::withdraw::<Db>(conn, statements, key).await
    }

    /// Like [`withdraw_claim`](Self::withdraw_claim), for the claims of a group.
    pub(crate) async fn withdraw_claims(&mut self, keys: &[ClaimKey<'_>]) -> sqlx::Result<()> {
        if self.has_committed_claim() {
            return Ok(());
        }
        let (conn, statements) = self.backend.parts();
        claim::withdraw_all::<Db>(conn, statements, keys).await
    }

    /// Counts a failure in the open transaction, and returns the number of attempts used. With `ends_start`, the
    /// failure replaces a recorded start.
    pub async fn record_failure(
        &mut self,
        key: ClaimKey<'_>,
        failure: &FailureText,
        ends_start: bool,
    ) -> sqlx::Result<u32> {
        let starts = -i8::from(ends_start);
        Ok(self
            .attempts()
            .record(key, Some(failure), starts)
            .await?
            .all())
    }

    /// Records the start of an attempt in its own transaction, and returns the new counts.
    ///
    /// Records nothing and returns `None` if, with those counts, the message `must_wait` for an exclusive run.
    pub(crate) async fn record_start(
        &mut self,
        begin: &Begin,
        key: ClaimKey<'_>,
        must_wait: impl FnOnce(AttemptCounts) -> bool,
    ) -> sqlx::Result<Option<AttemptCounts>> {
        self.begin(begin).await?;
        let counted = self.attempts().record(key, None, 1).await?;
        if must_wait(counted) {
            self.roll_back().await?;
            return Ok(None);
        }
        self.commit().await?;
        Ok(Some(counted))
    }

    /// Records in its own transaction that a start has finished. Deletes all counts if the message was processed.
    pub(crate) async fn forget_start(
        &mut self,
        begin: &Begin,
        key: ClaimKey<'_>,
        is_processed: bool,
    ) -> sqlx::Result<()> {
        self.begin(begin).await?;
        if is_processed {
            self.attempts().forget(key).await?;
        } else {
            self.attempts().forget_start(key).await?;
        }
        self.commit().await
    }

    /// Stores a dead letter in the open transaction.
    pub async fn store_dead_letter(
        &mut self,
        letter: &DeadLetter<'_>,
        existing: ExistingEntry,
    ) -> sqlx::Result<()> {
        self.dead_letters().store(letter, existing).await
    }
}
