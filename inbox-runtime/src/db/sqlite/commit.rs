//! The fence on SQLite runs no statement. A handler cannot commit, and the rollback hook notices every other end of the
//! transaction.

use inbox_core::__internal::{Backend as _, ErrorClass};
use sqlx::{Connection as _, Sqlite};

use super::errors::{ERROR, READONLY, is_known_rollback, result_code};
use super::session::State;
use crate::db::database::{Backend, Committing, Connecting as _, Replicating};
use crate::db::tables::claim::{Claims, NextClaimed};
use crate::db::worker::bookkeeping;
use crate::db::worker::commit::{CommitOutcome, CommitRequest};

impl Replicating for Sqlite {}

impl Committing for Sqlite {
    async fn fence_and_commit(
        backend: &mut Backend<Self>,
        done: &CommitRequest<'_>,
        _next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, NextClaimed) {
        backend.state.sent_commit = false;
        if let Err(outcome) = fence(backend).await {
            return (outcome, None);
        }
        let (conn, statements) = backend.parts();
        match bookkeeping::write::<Self>(conn, statements, done).await {
            Ok(true) => {}
            Ok(false) => return (CommitOutcome::LeaseLost, None),
            Err(error) => return (bookkeeping_failed(error), None),
        }
        backend.state.sent_commit = true;
        let outcome = match Self::commit(backend).await {
            Ok(()) if !backend.state.is_rolled_back() => CommitOutcome::Committed,
            // A statement that the handler abandoned has ended the transaction since the fence.
            Ok(()) => CommitOutcome::Gone,
            Err(error) if result_code(&error) == Some(ERROR) => CommitOutcome::Gone,
            // A reader is blocking the file, which is not the message's fault.
            Err(error) if Self::classify(&error) == ErrorClass::Transient => {
                CommitOutcome::Failed(error)
            }
            Err(error) if is_known_rollback(&error) => CommitOutcome::Refused(error),
            Err(error) => CommitOutcome::Unknown(error),
        };
        (outcome, None)
    }

    fn may_have_committed(state: &State) -> bool {
        // The COMMIT may still be queued behind a statement that the handler abandoned. Then it must never succeed.
        state.sent_commit && !state.revoke_commit()
    }
}

async fn fence(backend: &mut Backend<Sqlite>) -> Result<(), CommitOutcome> {
    // The rollback of a dropped savepoint may still be in flight.
    if CommitOutcome::check_savepoints(&backend.tx).is_err() {
        let conn = backend.tx.conn();
        conn.ping().await.map_err(CommitOutcome::FenceFailed)?;
    }
    if backend.state.is_rolled_back() {
        return Err(CommitOutcome::Gone);
    }
    CommitOutcome::check_savepoints(&backend.tx)
}

/// Classifies the failure of a statement between the fence and COMMIT.
fn bookkeeping_failed(error: sqlx::Error) -> CommitOutcome {
    match result_code(&error) {
        // The claim could be written, so it was the handler that set `query_only`.
        Some(READONLY) => CommitOutcome::FenceFailed(error),
        _ => CommitOutcome::Failed(error),
    }
}
