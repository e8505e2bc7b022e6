//! What the caller keeps between the passes of one message.

use std::time::{Duration, Instant};

use super::limit_keys::LimitKeys;
use super::order::Order;
use super::outcome::{Cause, Fault, Retry};
use crate::backoff;
use crate::db::{ClaimMark, FailureText};
use crate::observe::Tracked;

#[derive(Default)]
pub(crate) struct MessageProgress {
    pub(crate) order: Order,
    /// When the message first failed, if known.
    pub(crate) failing_since: Option<Instant>,
    /// The error of the last failed try, whether or not it cost an attempt.
    pub(crate) last_error: Option<FailureText>,
    /// The number of conflicts since the last counted failure.
    pub(crate) conflicts: u32,
    /// The number of tries that failed through no fault of the message.
    pub(crate) uncounted_tries: u32,
    /// Whether it has failed with an error that a session's cached state may explain. It then runs without any.
    pub(super) needs_fresh_session: bool,
    /// Whether the database is known to have counts for the message.
    pub(super) has_counts: bool,
    /// Whether the database has a counted start that has not been ended.
    pub(super) has_open_start: bool,
    /// The mark of a failed transaction that the handler may have committed itself.
    pub(super) in_doubt: Option<ClaimMark>,
    /// The keys of the rate limits in the last attempt's steps.
    pub(super) limit_keys: LimitKeys,
    /// Shows the message's age to operators while this process has it. It can only be written.
    pub(crate) tracked: Option<Tracked>,
}

impl MessageProgress {
    /// Returns `true` if this process has state that it has not written to the database yet.
    pub(crate) const fn has_unwritten_state(&self) -> bool {
        self.has_open_start || self.in_doubt.is_some()
    }

    /// Records a try that did not finish, and returns the delay before the next one.
    pub(crate) fn next_delay(&mut self, retry: Retry) -> Duration {
        let backoff = match retry.cause {
            Cause::Failed { .. } => {
                self.conflicts = 0;
                Duration::ZERO
            }
            Cause::Fault(Fault::Conflict) => {
                self.conflicts += 1;
                backoff::conflict(self.conflicts)
            }
            Cause::Draining => Duration::ZERO,
            _ => {
                self.uncounted_tries = self.uncounted_tries.saturating_add(1);
                backoff::temporary(self.uncounted_tries)
            }
        };
        retry.after.unwrap_or(backoff)
    }
}
