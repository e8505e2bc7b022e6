//! Keeps the order of an inline handler's keys: a delivery never overtakes an earlier, unfinished one of its key.
//!
//! The unfinished messages of a key form one sequence: its rows, then its jobs in the queue, then those at the broker.
//!
//! | the earlier message waits | so the later ones |
//! |---|---|
//! | in memory | stay in the queue, because it holds their key |
//! | in the database | find its row with their claim, and are parked behind it (`process/recover/behind.rs`) |
//! | at the broker | return there too, because its assignment is closed |
//!
//! The rows then run like stored messages, in any process. Once they are done, the next claim finds none, and its
//! message runs inline. No process has to remember that a key waits.

use super::dispatcher::Dispatcher;
use super::job::{Job, Status};
use super::queue::Taken;
use super::wait::Wait;
use crate::db::InboxDatabase;

/// Takes an unfinished job from its worker, to wait outside the queue.
pub(super) fn leave<Db: InboxDatabase>(mut job: Taken<Job<Db>>, wait: Wait) -> Job<Db> {
    if job.kept_key().is_some() {
        match wait {
            Wait::Memory(_) => job.hold = job.hold_key(),
            // Later deliveries may already be on their way, so only a new assignment has them in order again.
            Wait::Source(_) => job.route.closed.cancel(),
        }
    }
    job.release()
}

/// Returns `true` if the job's broker has taken it back, for example at its ack deadline. Later deliveries then do not
/// overtake it.
pub(crate) fn is_withdrawn<Db: InboxDatabase>(job: &Job<Db>) -> bool {
    let is_revoked = job.is_revoked();
    // A log takes back all later records of the partition too.
    if is_revoked && job.kept_key().is_some() && !job.route.capabilities.acks_in_order {
        job.route.closed.cancel();
    }
    is_revoked
}

/// Sends the first job of a key to the task that stores messages. If it goes behind other rows, it takes its followers
/// along, so that they share a transaction and need no claim.
pub(super) fn store<Db: InboxDatabase>(dispatcher: &Dispatcher<Db>, mut job: Taken<Job<Db>>) {
    let hold = job.hold_key();
    let limit = job.goes_behind.unwrap_or(0);
    let followers = hold.as_ref().map(|it| it.take_followers(limit, may_follow));
    job.hold = hold;
    dispatcher.store(job.release());
    for (mut follower, hold) in followers.unwrap_or_default() {
        (follower.hold, follower.goes_behind) = (Some(hold), Some(0));
        dispatcher.store(follower);
    }
}

fn may_follow<Db: InboxDatabase>(job: &Job<Db>) -> bool {
    job.kept_key().is_some()
        && job.status == Status::Ready
        && !job.has_pending_writes()
        && !job.route.closed.is_cancelled()
}
