//! The end of a handler's transaction: the fence proves that it still holds its claims, then it commits.

use inbox_core::{Isolation, Response};

use super::claim::{self, ClaimKey, Claiming, Claims, NextClaimed};
use super::driver::{Driver, run};
use super::stored::Lease;

/// Undoes the work since the last [`savepoint`].
pub(super) const ROLL_BACK_MESSAGE: &str = "ROLLBACK TO SAVEPOINT inbox_message";

/// How a database ends the work of handlers.
pub(crate) trait Committing: Claiming {
    /// Runs the fence, forgets counted failures and commits; a fence that fails prevents the COMMIT. A database may
    /// claim `next` in the same round trip.
    fn fence_and_commit(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        done: &CommitRequest<'_>,
        next: Option<&Claims<'_>>,
    ) -> impl Future<Output = (CommitOutcome, NextClaimed)> + Send;

    /// Makes a handler's COMMIT of the open transaction fail, where the session does not see to that anyway.
    fn forbid_commit(
        _conn: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        std::future::ready(Ok(()))
    }

    /// Runs the fence and checks deferred constraints, without committing. The error is what
    /// [`fence_and_commit`](Self::fence_and_commit) would have answered.
    fn fence_dry_run(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        done: &CommitRequest<'_>,
    ) -> impl Future<Output = Result<(), CommitOutcome>> + Send;

    /// Whether the last [`fence_and_commit`](Self::fence_and_commit) got as far as sending COMMIT.
    fn may_have_committed(state: &Self::State) -> bool;

    /// Undoes the work on one message of several, and withdraws its claim.
    fn roll_back_message(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        _state: &mut Self::State,
        key: ClaimKey<'_>,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            run::<Self>(conn, ROLL_BACK_MESSAGE).await?;
            claim::withdraw::<Self>(conn, statements, key).await
        }
    }

    /// Waits until the asynchronous commits of this very session are durable. No transaction may be open.
    fn flush(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Sets the savepoint of the next message, in place of the previous one's.
pub(crate) async fn savepoint<Db: Driver>(
    conn: &mut Db::Connection,
    has_previous: bool,
) -> sqlx::Result<()> {
    let text = if has_previous {
        "RELEASE SAVEPOINT inbox_message; SAVEPOINT inbox_message"
    } else {
        "SAVEPOINT inbox_message"
    };
    run::<Db>(conn, text).await
}

/// What the handlers of a transaction are done with.
#[derive(Debug, Clone, Copy)]
pub struct CommitRequest<'a> {
    /// The claims that the transaction has won.
    pub keys: &'a [ClaimKey<'a>],
    /// The stored messages among them, which it marks as done.
    pub leases: &'a [Lease],
    /// What is remembered with its claim, which is then the only one.
    pub response: Option<&'a Response>,
    /// Whether anything is counted against any of them.
    pub have_failures: bool,
    /// The level at which the transaction runs.
    pub isolation: Isolation,
    /// Whether COMMIT waits for the disk. If not, [`Session::flush`](crate::db::Session::flush) must follow.
    pub is_durable: bool,
}

impl<'a> CommitRequest<'a> {
    /// The keys that may have a row of attempts.
    pub(super) const fn keys_with_failures(&self) -> &[ClaimKey<'a>] {
        if self.have_failures { self.keys } else { &[] }
    }
}

/// What became of the transaction of a handler that returned `Ok`.
#[derive(Debug)]
#[non_exhaustive]
pub enum CommitOutcome {
    /// Claim and effect are durable.
    Committed,
    /// A failed statement had aborted it: COMMIT would have rolled back, and said nothing.
    Aborted,
    /// The claim is not in the open transaction: the handler had ended the one that made it, or removed it.
    Gone,
    /// The driver counts this many levels instead of one: the handler forgot a savepoint, and what it did since
    /// would be lost with it.
    Uneven(usize),
    /// The answer was to something else that the handler had left unread. The claim tells what was committed.
    Garbled,
    /// The lease of a stored message was lost; nothing is committed.
    LeaseLost,
    /// The fence itself failed; nothing is committed.
    Unproven(sqlx::Error),
    /// A statement of our own failed after the fence; nothing is committed.
    Failed(sqlx::Error),
    /// The database refused to commit and rolled back: a deferred constraint, a conflict.
    Refused(sqlx::Error),
    /// The connection was lost while COMMIT could have been under way: nobody knows.
    Unknown(sqlx::Error),
}
