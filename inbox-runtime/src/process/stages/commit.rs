//! The commit stage makes claims and effects durable together.
//!
//! After a crash here, the redelivery's claim shows whether the commit succeeded. An unknown outcome is never acked.

use super::fence::Fence;
use crate::connection::timed_out;
use crate::db::{CommitOutcome, InboxDatabase, Session};
use crate::observe::FailPoint;
use crate::process::after_commit::{self, Commit};
use crate::process::connection::Connection;
use crate::process::failure::Abort;
use crate::process::group::{Group, GroupClaims, Lookahead};
use crate::process::outcome::{Finished, Retry};
use crate::process::report::lease_lost;

pub(in crate::process) async fn commit<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &Group<'_, Db>,
    mut session: Session<Db>,
    fence: Fence<'_>,
    lookahead: &mut dyn Lookahead,
) -> Result<Finished, Abort<Db>> {
    group.reach(conn.cx, FailPoint::BeforeCommit);
    let next = group.reserve_next(conn, lookahead);
    let (published, work) = (session.published(), session.take_after_commit());
    let cx = conn.cx;
    let then =
        |commit| after_commit::start(cx, group.handler, group.claimed().next(), work, commit);
    let committed = {
        let (request, claims) = (fence.request(), next.as_ref().map(GroupClaims::as_claims));
        // A hanging COMMIT is abandoned, never canceled. Canceling could report success before it is replicated.
        let limit = conn.cx.settings.commit_timeout + conn.claim_time(claims.as_ref());
        tokio::time::timeout(limit, session.fence_and_commit(&request, claims.as_ref())).await
    };
    match committed.unwrap_or_else(|_| (outcome_of_timeout(&session), None)) {
        (CommitOutcome::Committed, next_claims) => {
            group.reach(conn.cx, FailPoint::AfterCommit);
            conn.cx.record_published(published);
            then(Commit::Confirmed(session.server()));
            conn.keep_committed(session, next_claims);
            Ok(Finished::Processed)
        }
        (CommitOutcome::Unknown(error), _) => {
            then(Commit::InDoubt);
            Err(Abort::UnknownCommit(error))
        }
        (CommitOutcome::LeaseLost, _) => Err(lease_lost().into()),
        (CommitOutcome::Outdated, _) => {
            conn.roll_back(session).await;
            Err(Retry::ALONE.into())
        }
        (outcome, _) => {
            let mut failure = fence.failure(conn.cx, &outcome);
            // After any other outcome, the session's state is unknown, so it is closed.
            if matches!(outcome, CommitOutcome::Refused(_)) {
                conn.roll_back_after(session, &mut failure).await;
            }
            Err(Abort::Failed(failure))
        }
    }
}

pub(in crate::process) fn outcome_of_timeout<Db: InboxDatabase>(
    session: &Session<Db>,
) -> CommitOutcome {
    if session.may_have_committed() {
        CommitOutcome::Unknown(timed_out("COMMIT"))
    } else {
        CommitOutcome::FenceFailed(timed_out("a statement that the handler abandoned"))
    }
}
