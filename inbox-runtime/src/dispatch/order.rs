//! Makes an inline delivery's later jobs wait for it, wherever it waits itself. `process/order.rs` has the rule.

use super::dispatcher::Dispatcher;
use super::job::{Job, JobState};
use super::queue::Taken;
use super::wait::Wait;
use crate::db::InboxDatabase;
use crate::process::Order;

/// Takes an unfinished job from its worker, to wait outside the queue.
pub(super) fn leave<Db: InboxDatabase>(job: Taken<Job<Db>>, wait: Wait) -> Taken<Job<Db>> {
    let keeps_key = job.progress.order.kept_key().is_some();
    // Later deliveries may already be on their way, so only a new assignment has them in order again.
    if keeps_key && matches!(wait, Wait::Source(_)) {
        job.route.closed.cancel();
    }
    job.leave_worker(keeps_key)
}

/// Starts a job, unless its broker has taken it back, for example at its ack deadline. Later deliveries then do not
/// overtake it.
pub(crate) fn start<Db: InboxDatabase>(job: &Job<Db>) -> bool {
    let (is_started, keeps_key) = (job.start(), job.progress.order.kept_key().is_some());
    // A log takes back all later records of the partition too.
    if !is_started && keeps_key && !job.route.capabilities.acks_in_order {
        job.route.closed.cancel();
    }
    is_started
}

/// Sends the first job of a key to the task that stores messages. If it is parked behind other rows, it takes its
/// followers along, so that they share a transaction and need no claim.
pub(super) fn store<Db: InboxDatabase>(dispatcher: &Dispatcher<Db>, job: Taken<Job<Db>>) {
    let job = job.leave_worker(true);
    let followers = match job.progress.order {
        Order::Parks { followers, .. } => job.take_followers(followers, may_follow),
        _ => Vec::new(),
    };
    dispatcher.store(job);
    for mut follower in followers {
        follower.progress.order.park(0);
        dispatcher.store(follower);
    }
}

fn may_follow<Db: InboxDatabase>(job: &Job<Db>) -> bool {
    job.progress.order.kept_key().is_some()
        && job.state == JobState::Ready
        && !job.has_pending_writes()
        && !job.route.closed.is_cancelled()
}
