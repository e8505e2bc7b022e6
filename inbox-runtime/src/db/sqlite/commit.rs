//! The fence on SQLite checks that the claims exist, and that the savepoint from BEGIN still does.

use inbox_core::__private::{Backend as _, ErrorClass};
use sqlx::{Sqlite, SqliteConnection};

use super::claim::select;
use super::dialect::Statements;
use super::errors::{ERROR, READONLY, is_from_commit_hook, is_known_rollback, result_code};
use super::session::{FENCE, State};
use crate::db::claim::{ClaimKey, Claims, NextClaimed};
use crate::db::commit::{CommitOutcome, CommitRequest, Committing};
use crate::db::driver::{run, uneven_depth};
use crate::db::session::Sessions as _;
use crate::db::stored::{FinalStatus, StoredRows};
use crate::db::{attempts, response};

impl Committing for Sqlite {
    async fn fence_and_commit(
        conn: &mut SqliteConnection,
        statements: &Statements,
        state: &mut State,
        done: &CommitRequest<'_>,
        _next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, NextClaimed) {
        state.sent_commit = false;
        if let Err(outcome) = fence(conn, statements, done.keys).await {
            return (outcome, None);
        }
        match StoredRows::<Self>::new(conn, statements)
            .end(done.leases, FinalStatus::Done)
            .await
        {
            Ok(true) => {}
            Ok(false) => return (CommitOutcome::LeaseLost, None),
            Err(error) => return (bookkeeping_failed(error), None),
        }
        if let Err(error) = response::store::<Self>(conn, statements, done).await {
            return (bookkeeping_failed(error), None);
        }
        for key in done.keys_with_failures() {
            if let Err(error) = attempts::forget::<Self>(conn, statements, *key).await {
                return (bookkeeping_failed(error), None);
            }
        }
        state.sent_commit = true;
        let outcome = match Self::commit(conn, statements, state).await {
            Ok(()) => CommitOutcome::Committed,
            // A reader is blocking the file, which is not the message's fault.
            Err(error) if Self::classify(&error) == ErrorClass::Transient => {
                CommitOutcome::Failed(error)
            }
            Err(error) if is_known_rollback(&error) => CommitOutcome::Refused(error),
            Err(error) => CommitOutcome::Unknown(error),
        };
        (outcome, None)
    }

    async fn fence_dry_run(
        conn: &mut SqliteConnection,
        statements: &Statements,
        state: &mut State,
        done: &CommitRequest<'_>,
    ) -> Result<(), CommitOutcome> {
        fence(conn, statements, done.keys).await?;
        // Only a COMMIT checks deferred foreign keys. If they hold, the commit hook turns it into a rollback.
        state.set_hooks(conn).await.map_err(CommitOutcome::Failed)?;
        match run::<Self>(conn, "COMMIT").await {
            Err(error) if !is_from_commit_hook(&error) => Err(CommitOutcome::Refused(error)),
            // The driver still counts a transaction, and needs one to roll back.
            _ => run::<Self>(conn, "BEGIN")
                .await
                .map_err(CommitOutcome::Failed),
        }
    }

    fn may_have_committed(state: &State) -> bool {
        state.sent_commit
    }
}

async fn fence(
    conn: &mut SqliteConnection,
    statements: &Statements,
    keys: &[ClaimKey<'_>],
) -> Result<(), CommitOutcome> {
    let counts = select(conn, &statements.sql.fence, keys).await;
    let count: usize = counts
        .and_then(|rows| rows.iter().map(|row| row.integer::<usize>(0)).sum())
        .map_err(CommitOutcome::Unproven)?;
    if count != keys.len() {
        return Err(CommitOutcome::Gone);
    }
    // Check this only after a response. Until then, the rollback of a dropped savepoint may be in flight.
    if let Some(depth) = uneven_depth::<Sqlite>(conn) {
        return Err(CommitOutcome::Uneven(depth));
    }
    // After a rollback, the claims that were counted may be those of another process.
    let released = run::<Sqlite>(conn, format!("RELEASE {FENCE}")).await;
    released.map_err(|error| match result_code(&error) {
        // "no such savepoint"
        Some(ERROR) => CommitOutcome::Gone,
        _ => CommitOutcome::Unproven(error),
    })
}

/// Classifies the failure of a statement between the fence and COMMIT.
fn bookkeeping_failed(error: sqlx::Error) -> CommitOutcome {
    match result_code(&error) {
        // The claim could be written, so it was the handler that set `query_only`.
        Some(READONLY) => CommitOutcome::Unproven(error),
        _ => CommitOutcome::Failed(error),
    }
}
