//! Decides whether an attempt whose steps lack permits waits in memory, or ends so that its message waits in the database.

use std::time::{Duration, Instant};

use crate::context::RateLimit;
use crate::db::{LeasedRow, MAX_PATIENCE, PermitRequest};
use crate::process::message::Message;

/// For each of its handler's workers, a new message may wait this long in memory. Parking it would take about as long,
/// so a limit never slows down its consumer's queue much more than parking does.
const PATIENCE_PER_WORKER: Duration = Duration::from_millis(3);

/// How much longer than one interval an attempt waits in memory if ending it would repeat a failed call.
const PATIENCE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Returns `true` if a message has waited for a retry, or behind its ordering key. As a new message, each of a key's
/// messages would have to pass through the whole queue in turn.
pub(in crate::process) fn has_waited(message: &Message<'_>) -> bool {
    let was_behind = |row: &LeasedRow| row.kind.ordering_key().is_some() && row.age > MAX_PATIENCE;
    message.uncounted_try() > 1 || message.origin.row().is_some_and(was_behind)
}

/// The steps of one attempt that have a ticket, and what ending the attempt would cost.
pub(in crate::process) struct Waits<'cx> {
    request: PermitRequest,
    tickets: Vec<Ticket<'cx>>,
    /// The number of stored results that the attempt has read, and the next one would read again.
    stored_results: u32,
}

struct Ticket<'cx> {
    step: String,
    limit: &'cx RateLimit,
    due: Instant,
}

impl<'cx> Waits<'cx> {
    pub(in crate::process) fn new(
        consumer: &'static str,
        workers: usize,
        has_waited: bool,
    ) -> Self {
        let patience = PATIENCE_PER_WORKER.saturating_mul(workers.try_into().unwrap_or(u32::MAX));
        let mut waits = Self {
            request: PermitRequest {
                consumer,
                has_priority: false,
                patience: patience.min(MAX_PATIENCE),
            },
            tickets: Vec::new(),
            stored_results: 0,
        };
        if has_waited {
            waits.give_priority();
        }
        waits
    }

    pub(in crate::process) const fn request(&self) -> PermitRequest {
        self.request
    }

    /// Lets the attempt's further steps pass new messages, so that work that has begun finishes first.
    pub(in crate::process) const fn give_priority(&mut self) {
        (self.request.has_priority, self.request.patience) = (true, MAX_PATIENCE);
    }

    pub(in crate::process) const fn record_stored_result(&mut self) {
        self.stored_results = self.stored_results.saturating_add(1);
    }

    /// Returns when a ticket that the attempt has for this limit is due.
    ///
    /// Concurrent steps share one. The attempt may end before they use their own, and the limit would wait for those.
    pub(in crate::process) fn shared_ticket(&self, limit: &RateLimit) -> Option<Instant> {
        let tickets = self.tickets.iter().filter(|it| it.limit.name == limit.name);
        tickets.map(|it| it.due).find(|due| *due > Instant::now())
    }

    pub(in crate::process) fn add(&mut self, step: String, limit: &'cx RateLimit, due: Instant) {
        self.tickets.push(Ticket { step, limit, due });
    }

    pub(in crate::process) fn remove(&mut self, step: &str) {
        self.tickets.retain(|it| it.step != step);
    }

    /// Returns the limit and the delay for which the attempt must end, if it must. None of its calls may be running.
    ///
    /// The next attempt repeats a call that `has_failed`, and reads each stored result again. A handler with many steps
    /// would take quadratic time if it ended for each, and one that tolerates a failed call might never get past it.
    pub(in crate::process) fn postponement(
        &self,
        has_failed: bool,
        is_stopping: bool,
    ) -> Option<(&'cx str, Duration)> {
        let first = self.tickets.iter().min_by_key(|it| it.due)?;
        let wait = first.due.saturating_duration_since(Instant::now());
        let mut patience = MAX_PATIENCE.saturating_mul(self.stored_results);
        if has_failed {
            patience = patience.max(first.limit.interval + PATIENCE_AFTER_FAILURE);
        }
        (wait >= patience || is_stopping).then_some((&first.limit.name, wait))
    }
}
