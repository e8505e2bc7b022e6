//! Step 5, commit: claims and effects become durable together.
//!
//! After a crash here the claim of the redelivery tells whether they did. An unknown outcome is never acked.

use std::sync::atomic::Ordering::Relaxed;

use super::ahead::{NextClaims, hand_over, look_ahead};
use super::fence::{Fence, done_rows};
use crate::connection::timed_out;
use crate::db::{CommitOutcome, InboxDatabase, Session};
use crate::model::Finished;
use crate::observe::Step;
use crate::process::worker::{Abort, Group, Worker, lease_lost};

pub(crate) async fn commit<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &Group<Db>,
    mut session: Session<Db>,
    fence: Fence<'_>,
) -> Result<Finished, Abort<Db>> {
    group.reach(worker.cx, Step::BeforeCommit);
    look_ahead(worker, group);
    // What a relay has sent, no crash takes back. So it must see nothing that a crash could.
    let has_published = session.has_published();
    let is_durable = has_published
        || worker.next.is_none()
        || !worker.unacked.may_defer_flush(group.members.len());
    let answered = {
        let (request, next) = (fence.request(is_durable), NextClaims::of(worker));
        // A COMMIT that hangs is given up, never cancelled: that could make it a success that was not replicated.
        let limit = worker.cx.settings.commit_timeout + next.timeout;
        tokio::time::timeout(
            limit,
            session.fence_and_commit(&request, next.claims().as_ref()),
        )
        .await
    };
    match answered.unwrap_or_else(|_| (unanswered(&session), None)) {
        (CommitOutcome::Committed, next_answers) => {
            group.reach(worker.cx, Step::AfterCommit);
            done_rows(group).for_each(|row| row.is_done.store(true, Relaxed));
            if has_published {
                worker.cx.note_published();
            }
            if is_durable {
                worker.unacked.note_flushed();
            } else {
                worker.unacked.note_unflushed();
            }
            hand_over(worker, session, next_answers);
            Ok(Finished::Processed)
        }
        (CommitOutcome::Unknown(error), _) => Err(Abort::UnknownCommit(error)),
        (CommitOutcome::LeaseLost, _) => Err(lease_lost().into()),
        (answer, _) => {
            let failure = fence.failure::<Db>(&answer);
            // After any other answer, what is open on the session is not ours: it is closed.
            if matches!(answer, CommitOutcome::Refused(_)) && !failure.spoils_session() {
                worker.roll_back(session).await;
            }
            Err(Abort::Failed(failure))
        }
    }
}

fn unanswered<Db: InboxDatabase>(session: &Session<Db>) -> CommitOutcome {
    if session.may_have_committed() {
        CommitOutcome::Unknown(timed_out("COMMIT"))
    } else {
        CommitOutcome::Unproven(timed_out(
            "a statement that the handler gave up waiting for",
        ))
    }
}
