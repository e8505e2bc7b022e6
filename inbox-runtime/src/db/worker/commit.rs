//! The end of a handler's transaction: the fence proves that it is the one that made the claims, then it commits.

use std::cmp::Ordering;

use inbox_core::__internal::{Isolation, WorkerTx};
use inbox_core::handler::Database;

use crate::db::tables::claim::ClaimKey;
use crate::db::tables::stored::Lease;

/// The work to commit after the handlers of a transaction have succeeded.
#[derive(Debug, Clone, Copy)]
pub struct CommitRequest<'a> {
    /// The claims that the transaction has won.
    pub keys: &'a [ClaimKey<'a>],
    /// The leases of the stored messages among them, which are marked as done.
    pub leases: &'a [Lease],
    /// Whether any of the messages has a row in the attempts table.
    pub have_failures: bool,
    /// The transaction's isolation level.
    pub isolation: Isolation,
}

impl<'a> CommitRequest<'a> {
    /// Returns the keys that may have a row in the attempts table.
    pub(in crate::db) const fn keys_with_failures(&self) -> &[ClaimKey<'a>] {
        if self.have_failures { self.keys } else { &[] }
    }
}

/// The result of committing the transaction of a handler that returned `Ok`.
#[derive(Debug)]
#[non_exhaustive]
pub enum CommitOutcome {
    /// The claim and the handler's changes are durable.
    Committed,
    /// A failed statement had aborted the transaction, so COMMIT would have silently rolled back.
    Aborted,
    /// The handler ended the transaction that made the claim.
    Gone,
    /// The handler left a savepoint open, so its later changes would be lost.
    OpenSavepoint,
    /// The driver has rolled back more savepoints than the handler created.
    SurplusRollback,
    /// The driver may have rolled back to an older savepoint, because a nested transaction was interrupted.
    InterruptedNested,
    /// The response belonged to a query that the handler left unread. Only the claim can show whether it committed.
    OutOfSync,
    /// The lease of a stored message was lost. Nothing was committed.
    LeaseLost,
    /// The history that was read before the claim has changed, so the message may not run. Nothing was committed.
    Outdated,
    /// The fence's own statement failed. Nothing was committed.
    FenceFailed(sqlx::Error),
    /// A bookkeeping statement failed after the fence. Nothing was committed.
    Failed(sqlx::Error),
    /// The database rejected the COMMIT and rolled back, for example because of a deferred constraint or a conflict.
    Refused(sqlx::Error),
    /// The commit is in doubt, because the connection was lost while COMMIT may have been in flight.
    Unknown(sqlx::Error),
}

impl CommitOutcome {
    /// Fails unless the driver has ended each savepoint exactly once.
    pub(in crate::db) fn check_savepoints<Db: Database>(tx: &WorkerTx<Db>) -> Result<(), Self> {
        match tx.depth().cmp(&tx.base_depth()) {
            Ordering::Greater => Err(Self::OpenSavepoint),
            Ordering::Less => Err(Self::SurplusRollback),
            Ordering::Equal => Ok(()),
        }
    }
}
