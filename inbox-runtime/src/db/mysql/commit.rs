//! The fence on MariaDB and MySQL is `XA END`, which fails unless the transaction that made the claims is still active.

use inbox_core::__internal::driver;
use sqlx::MySql;

use super::claim::SentClaims;
use super::early_reads::applies;
use super::errors::{ER_SUBQUERY_NO_1_ROW, ER_XAER_NOTA, is_aborted, is_known_rollback, number};
use super::session::{State, Xid};
use crate::db::database::{Backend, Committing};
use crate::db::tables::claim::{Claims, NextClaimed};
use crate::db::worker::bookkeeping;
use crate::db::worker::commit::{CommitOutcome, CommitRequest};

impl Committing for MySql {
    async fn fence_and_commit(
        backend: &mut Backend<Self>,
        done: &CommitRequest<'_>,
        next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, NextClaimed) {
        backend.state.committing = None;
        let xid = match open_transaction(backend).await {
            Ok(xid) => xid,
            Err(outcome) => return (outcome, None),
        };
        let (conn, statements) = backend.parts();
        match bookkeeping::write::<Self>(conn, statements, done).await {
            Ok(true) => {}
            Ok(false) => return (CommitOutcome::LeaseLost, None),
            Err(error) => return (bookkeeping_failed(error), None),
        }
        // A hook's transaction has stored the dead letter itself.
        let early_reads = backend.state.early_reads.take();
        let early_reads =
            early_reads.filter(|_| applies(backend.statements.flavor, done.isolation));
        let check = early_reads.and_then(|it| it.check);
        let (group, next) = next
            .and_then(|next| SentClaims::ahead(backend, next))
            .unzip();
        let (completed, error) = match (backend.xa_commit(xid, check.as_deref(), next).await, group)
        {
            (Ok(ended), Some(group)) => {
                return (
                    CommitOutcome::Committed,
                    Some(group.read(backend, ended.next).await),
                );
            }
            (Ok(_), None) => return (CommitOutcome::Committed, None),
            (Err(failure), _) => failure,
        };
        let outcome = match completed.saturating_sub(check.iter().len()) {
            // Without a response from the server, all statements may have run.
            _ if number(&error).is_none() => CommitOutcome::Unknown(error),
            0 => fence_failed(error),
            1 if is_known_rollback(&error) => CommitOutcome::Refused(error),
            // Only the echo proves that this is the response to the commit.
            _ => CommitOutcome::Unknown(error),
        };
        (outcome, None)
    }

    fn may_have_committed(state: &State) -> bool {
        state.committing.is_some()
    }
}

/// Returns the inbox's transaction, once the handler's statements have ended. Sends no statement of its own.
async fn open_transaction(backend: &mut Backend<MySql>) -> Result<Xid, CommitOutcome> {
    let conn = backend.tx.conn();
    // Wait for any query that the handler abandoned. Its response comes first, and may never arrive.
    driver::flush::<MySql>(conn).await.map_err(fence_failed)?;
    CommitOutcome::check_savepoints(&backend.tx)?;
    backend.state.transaction.ok_or(CommitOutcome::Gone)
}

/// Classifies the failure of a statement between the handler and the fence.
fn bookkeeping_failed(error: sqlx::Error) -> CommitOutcome {
    if is_aborted(&error) {
        CommitOutcome::Aborted
    } else {
        CommitOutcome::Failed(error)
    }
}

fn fence_failed(error: sqlx::Error) -> CommitOutcome {
    match number(&error) {
        Some(ER_XAER_NOTA) => CommitOutcome::Gone,
        Some(ER_SUBQUERY_NO_1_ROW) => CommitOutcome::Outdated,
        _ if is_aborted(&error) => CommitOutcome::Aborted,
        _ => CommitOutcome::FenceFailed(error),
    }
}
