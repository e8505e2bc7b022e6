//! Under backlog, the round trip that ends one transaction also begins the next and makes its claims.
//!
//! A database that cannot do that leaves them unanswered, and the group is claimed as usual.

use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use super::identify::{Work, gather, lingers_until};
use crate::db::{Claim, Claims, InboxDatabase, Session};
use crate::process::worker::{Answers, Group, Member, State, Worker};

/// Gives the worker its next group, if one is complete and may be claimed as `current` ends.
pub(super) fn look_ahead<Db: InboxDatabase>(worker: &mut Worker<'_, Db>, current: &Group<Db>) {
    let cx = worker.cx;
    // What needs the session again, or returns to the queue, must not be overtaken.
    let has_left = |member: &Member<Db>| matches!(member.state, State::Left(_));
    let ends_here = current.is_fresh && !current.members.iter().any(has_left);
    // Others wait for a pooler's session, and for the lock of a database with one writer.
    let may_keep_session = !cx.settings.behind_pooler && Db::MAX_CONCURRENCY != Some(1);
    if !ends_here
        || !may_keep_session
        || worker.session_time_left().is_zero()
        || cx.stop.is_cancelled()
    {
        return;
    }
    let job = cx.queue.try_take(worker.number);
    // The flush before a stored handler needs the session between two transactions.
    let needs_flush = |next: &Group<Db>| {
        cx.settings.ack_after_flush && next.handler.spec.mode != current.handler.spec.mode
    };
    match job.and_then(|job| gather(cx, worker.number, job)) {
        Some(Work::Group(mut next))
            if next.is_fresh && lingers_until(&next).is_none() && !needs_flush(&next) =>
        {
            next.permit = cx.exclusive_among(next.handler.spec.mode).try_shared();
            match next.permit {
                Some(_) => worker.next = Some(next),
                None => next.put_back(cx),
            }
        }
        Some(Work::Group(other)) => other.put_back(cx),
        Some(Work::Refused(job, _) | Work::NotDue(job)) => cx.queue.put_back(job),
        None => {}
    }
}

/// The claims of the next group; none if there is no such group.
#[derive(Default)]
pub(super) struct NextClaims<'a> {
    begin: Option<&'a Arc<str>>,
    claims: SmallVec<[Claim<'a>; 1]>,
    /// How much longer the round trip may take for them.
    pub(super) timeout: Duration,
}

impl<'a> NextClaims<'a> {
    pub(super) fn of<Db: InboxDatabase>(worker: &'a Worker<'_, Db>) -> Self {
        worker
            .next
            .as_ref()
            .map_or_else(Self::default, |next| Self {
                begin: Some(&next.handler.begin),
                claims: next.claims(worker.cx),
                timeout: worker.cx.settings.claim_timeout,
            })
    }

    pub(super) fn claims(&self) -> Option<Claims<'_>> {
        Some(Claims {
            begin: self.begin?,
            claims: &self.claims,
        })
    }
}

/// Gives the session to the next group if its claims were sent, and else back to the worker.
pub(super) fn hand_over<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    session: Session<Db>,
    answers: Option<Answers>,
) {
    match answers {
        Some(answers) => worker.claimed_ahead = Some((session, answers)),
        None => worker.keep(session),
    }
}
