//! Rations the retries of a failing destination. Each relay does so from its own results.
//!
//! - A destination whose retries fail in a full round *rests*: they are not read, so that they do not crowd out others.
//! - A destination that has rejected several messages and confirmed none gets only one retry, a *probe*, after each
//!   rest. RabbitMQ rejects a message if one of its queues is full, but still delivers it to the others, so each retry
//!   is another copy for them.
//!
//! A first attempt is no copy, so it never waits for a rest. It does not prolong one either, or steady traffic would
//! keep the retries waiting forever.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use inbox_core::adapter::PublishError;

use super::outcome::Attempt;
use crate::db::OutboxMessage;

const REST: Duration = Duration::from_secs(1);

/// The number of different rows that a destination must reject before it is probed. One or two may be at fault
/// themselves.
const SEVERAL: usize = 3;

/// Rejections are forgotten this long after the last one, for example because an operator has redirected the rows.
const FORGET_AFTER: Duration = Duration::from_mins(1);

/// The maximum number of probes that a round looks for, because each takes its own query.
const MAX_PROBES: usize = 16;

#[derive(Default)]
pub(super) struct Rests {
    /// The end of each destination's rest.
    resting: HashMap<String, Instant>,
    rejecting: HashMap<String, Rejected>,
    /// When the messages that were held back since the last [`take_due`](Self::take_due) may be read again.
    due: Vec<Instant>,
}

/// The rows that a destination has rejected since its last confirmation.
struct Rejected {
    /// Stops growing at [`SEVERAL`].
    rows: HashSet<i64>,
    last_at: Instant,
}

impl Rests {
    /// Makes the destinations rest that had more failed retries than confirmations in a full round.
    pub(super) fn rest_failing(&mut self, tried: &[Attempt]) {
        let mut balances = HashMap::<&str, i32>::new();
        for (message, result) in tried {
            *balances.entry(&message.destination).or_default() += match result {
                Ok(()) => 1,
                Err(_) => -i32::from(message.is_retry()),
            };
        }
        balances.retain(|_, balance| *balance < 0);
        balances.into_keys().for_each(|name| self.rest(name));
    }

    /// Starts, continues or ends the probing of a destination after one call.
    pub(super) fn record_call(&mut self, destination: &str, tried: &[Attempt]) {
        let (now, was_probed) = (Instant::now(), self.is_probed(destination));
        if tried.iter().any(|(_, result)| result.is_ok()) {
            if was_probed {
                self.due.push(now);
            }
            self.rejecting.remove(destination);
            return;
        }
        let rejected = tried
            .iter()
            .filter(|(_, result)| matches!(result, Err(PublishError::Rejected { .. })));
        for (message, _) in rejected.take(SEVERAL) {
            let known = self.rejecting.entry(destination.to_owned());
            let known = known.or_insert_with(|| Rejected {
                rows: HashSet::new(),
                last_at: now,
            });
            known.last_at = now;
            if known.rows.len() < SEVERAL {
                known.rows.insert(message.row);
            }
        }
        let has_retry = tried.iter().any(|(message, _)| message.is_retry());
        if self.is_probed(destination) && (has_retry || !was_probed) {
            self.rest(destination);
        }
    }

    fn rest(&mut self, destination: &str) {
        let until = Instant::now() + REST;
        self.resting.insert(destination.to_owned(), until);
        self.due.push(until);
    }

    /// Ends the rests that are over. A round does this once, so that it reads and sends by the same rules.
    pub(super) fn expire(&mut self) {
        let now = Instant::now();
        self.resting.retain(|_, until| *until > now);
        self.rejecting
            .retain(|_, it| now < it.last_at + FORGET_AFTER);
    }

    /// Returns the times at which the relay must poll, because a rest or the probing ends.
    pub(super) fn take_due(&mut self) -> Vec<Instant> {
        std::mem::take(&mut self.due)
    }

    /// Returns the destinations whose retries the scan for due messages leaves out.
    pub(super) fn rationed(&self) -> Vec<String> {
        self.resting.keys().chain(self.rested()).cloned().collect()
    }

    /// Returns `true` if the destination gets no retry now.
    pub(super) fn is_closed(&self, destination: &str) -> bool {
        self.is_probed(destination) && self.resting.contains_key(destination)
    }

    /// Returns destinations that may get a probe. The choice is random, because some may have no due retry.
    pub(super) fn to_probe(&self) -> Vec<String> {
        fastrand::choose_multiple(self.rested().cloned(), MAX_PROBES)
    }

    /// Removes the retries that a destination must not get now. They stay due. The probe is the least tried.
    pub(super) fn defer(&self, destination: &str, messages: &mut Vec<OutboxMessage>) {
        if self.is_probed(destination) {
            messages.sort_by_key(|message| message.attempts);
            let first_attempts = messages.partition_point(|message| !message.is_retry());
            messages.truncate(first_attempts + usize::from(!self.is_closed(destination)));
        }
    }

    /// Returns the probed destinations whose rest is over.
    fn rested(&self) -> impl Iterator<Item = &String> {
        let names = self.rejecting.keys();
        names.filter(|name| self.is_probed(name) && !self.resting.contains_key(*name))
    }

    fn is_probed(&self, destination: &str) -> bool {
        let known = self.rejecting.get(destination);
        known.is_some_and(|it| it.rows.len() >= SEVERAL)
    }
}
