//! Decides when the steps of one rate limit, or of one of its keys, make their calls. Nothing here reads a clock or the
//! database.
//!
//! A *permit* allows one call. It is given out only just before its time, so that a hold takes effect immediately.
//! A step whose permit is near waits in memory. Otherwise its message waits in the database, and needs a *turn*: a time
//! at which to run again. Turns are spaced like permits, and are given out only a few seconds ahead, so they follow the
//! present rate and the consumers that are running. Messages beyond that wait in a queue for each consumer.
//!
//! A turn reserves nothing, and nobody needs to show one. A lost turn or a wrong guess about who has waited can
//! therefore change the order of the calls, but never their rate.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_core::HandlerError;
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// How long a step that has waited before keeps its worker for a permit. Messages are woken in groups, up to this early.
pub(crate) const SHORT_WAIT: Duration = Duration::from_millis(750);

/// How far ahead turns are given out. Other processes then learn about them from their next poll.
pub(crate) const TURNS_AHEAD: Duration = Duration::from_secs(3);

/// More turns are given out when the last of them is this near.
const TURNS_RUN_OUT: i64 = 2 * SECOND;

/// A message is due this long before its turn, because it takes a while to lease it.
pub(in crate::db) const WAKE_TIME: i64 = 75_000;

/// How long the limit waits for a message whose turn has come.
pub(in crate::db) const GRACE: i64 = 2 * SECOND;

/// The longest time for which a permit is given out before its step is ready for it. It is twice that for a consumer
/// that has missed its share.
const MAX_ADVANCE: i64 = 100_000;

/// A step that waits in memory asks this long before its permit. Messages that come for their turn would otherwise keep
/// taking it first.
const ASK_AHEAD: i64 = WAKE_TIME + 10_000;

/// A step that waits in memory asks again this often, because the rate or a hold may have changed.
const RECHECK: i64 = SECOND;

/// A queued message is due this long after twice its expected wait, even if no process gives it a turn.
const SPARE_TIME: i64 = 30 * SECOND;

/// A hold that begins this soon after another continues it.
const HOLD_GAP: i64 = 10 * SECOND;

/// How many messages are remembered for having caused a hold, and for how long after their delay.
const MAX_THROTTLED: usize = 100;
const THROTTLED_MEMORY: i64 = 600 * SECOND;

const SECOND: i64 = 1_000_000;

/// A step's request for a permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PermitRequest {
    pub(crate) consumer: &'static str,
    pub(crate) standing: Standing,
    /// How long it takes from the decision until the step can make its call.
    pub(crate) lead: Duration,
    /// How long the step may wait in memory.
    pub(crate) patience: Duration,
    /// The number of a permit that has expired before the step could use it.
    pub(crate) expired: Option<u64>,
    /// `false` for a direct call, which has no row that a turn could make due.
    pub(crate) may_queue: bool,
}

/// All but new messages pass the turns of others, so that work that has begun finishes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    New,
    /// It has waited, so it probably has a turn.
    Returned,
    /// It has had a permit in this attempt, so it has used any turn.
    Begun,
}

/// The response to a [`PermitRequest`], with the time from which it applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grant {
    /// The step makes its call then. The permit has this number.
    Permit(Duration, u64),
    /// The step waits in memory, and asks again.
    AskAgain(Duration),
    /// The attempt ends, and the message runs again then.
    Turn(Duration),
    /// The attempt ends, and the message joins its consumer's queue. It runs again by then at the latest.
    Queued(Duration),
}

/// The state of one limit or key. Its times are microseconds from the present, and are negative in the past.
///
/// Other versions read it too, so only add fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Permits {
    pub(in crate::db) key: Option<String>,
    /// The time between two permits, according to the process that has the row.
    interval: i64,
    /// The next permit follows from this and the rate, so that a new rate applies immediately.
    last_permit: Option<i64>,
    /// The number of the last permit.
    given: u64,
    /// The start and the end of a wait that the service has asked for.
    hold: Option<[i64; 2]>,
    /// The hashes of the messages that have caused a hold, each with the time when it is forgotten.
    throttled: Vec<(u32, i64)>,
    /// The permit that the last step that waits in memory expects.
    last_promise: Option<i64>,
    last_turn: Option<i64>,
    /// When the last queued message is due without a turn.
    last_due: i64,
    consumers: BTreeMap<String, Share>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Share {
    /// The consumer's latest permit or turn.
    served: Option<i64>,
    /// Its latest permit.
    called: Option<i64>,
    /// The length of its queue. Messages that have left it in another way count until their turn would come.
    queued: u64,
}

/// Permits.
impl Permits {
    /// Moves the present forward.
    pub(in crate::db) fn advance(&mut self, time: i64) {
        let shares = self
            .consumers
            .values_mut()
            .flat_map(|it| it.served.iter_mut().chain(&mut it.called));
        let times = [
            &mut self.last_permit,
            &mut self.last_promise,
            &mut self.last_turn,
        ];
        let times = times
            .into_iter()
            .flatten()
            .chain(shares)
            .chain([&mut self.last_due]);
        let holds = self
            .hold
            .iter_mut()
            .flatten()
            .chain(self.throttled.iter_mut().map(|it| &mut it.1));
        times
            .chain(holds)
            .for_each(|at| *at = at.saturating_sub(time));
        self.last_promise.take_if(|at| *at < -2 * MAX_ADVANCE);
        self.last_turn.take_if(|at| *at < -GRACE);
        self.hold.take_if(|[_, end]| *end < -HOLD_GAP);
        self.throttled.retain(|(_, end)| *end > 0);
    }

    /// Sets the time between two permits.
    pub(in crate::db) fn set_interval(&mut self, interval: Duration) {
        self.interval = micros(interval);
    }

    pub(crate) fn take(&mut self, request: &PermitRequest) -> Grant {
        // Unless another permit has followed, the expired one is only moved. A slow limit would lose a lot otherwise.
        if request.expired == Some(self.given) {
            self.given = self.given.wrapping_add(1);
            self.last_permit = self.last_permit.map(|at| at.saturating_sub(self.interval));
        }
        let (lead, mut patience) = (micros(request.lead), micros(request.patience));
        let permit = self.next_permit().max(lead);
        if let Some(grant) = self.put_first(request, permit) {
            return grant;
        }
        if request.standing == Standing::New && self.next_turn() > permit {
            if !self.is_owed(request.consumer, permit) {
                return self.postpone(request);
            }
            patience = patience.max(micros(SHORT_WAIT));
        }
        if permit - lead <= patience.min(MAX_ADVANCE) {
            return self.give(request, permit);
        }
        let promise = permit.max(self.after(self.last_promise));
        let wait = promise - lead;
        if wait > patience {
            return self.postpone(request);
        }
        if wait <= RECHECK {
            self.last_promise = Some(promise);
        }
        Grant::AskAgain(duration(RECHECK.min(wait - ASK_AHEAD)))
    }

    /// Gives the next permit to a consumer that has missed its share, by letting it ask before all others.
    ///
    /// Turns cannot do that, because a message with many steps waits in memory, and takes permits without them.
    fn put_first(&mut self, request: &PermitRequest, permit: i64) -> Option<Grant> {
        let called = self
            .consumers
            .get(request.consumer)
            .and_then(|it| it.called);
        let overdue = self.round().saturating_add(self.interval);
        let has_missed = called < self.last_permit
            && called.is_none_or(|at| at.saturating_add(overdue) <= permit);
        let is_next = request.standing != Standing::New || self.is_owed(request.consumer, permit);
        let wait = permit - micros(request.lead);
        if !has_missed || !is_next || request.patience.is_zero() {
            None
        } else if wait <= 2 * MAX_ADVANCE {
            Some(self.give(request, permit))
        } else if wait <= micros(request.patience.max(SHORT_WAIT)) {
            Some(Grant::AskAgain(duration(
                RECHECK.min(wait - ASK_AHEAD - MAX_ADVANCE),
            )))
        } else {
            (wait <= micros(TURNS_AHEAD))
                .then(|| Grant::Turn(duration(wait - micros(SHORT_WAIT) + MAX_ADVANCE)))
        }
    }

    /// Returns the time in which each consumer can have one permit.
    fn round(&self) -> i64 {
        self.interval.saturating_mul(self.consumers.len() as i64)
    }

    /// Returns `true` if the consumer has had less than its share, so that its message passes the others' backlogs.
    fn is_owed(&self, consumer: &str, permit: i64) -> bool {
        let share = self.consumers.get(consumer).copied().unwrap_or_default();
        share.queued == 0
            && share
                .served
                .is_none_or(|at| at.saturating_add(self.round()) <= permit)
    }

    fn give(&mut self, request: &PermitRequest, permit: i64) -> Grant {
        (self.last_permit, self.given) = (Some(permit), self.given.wrapping_add(1));
        self.serve(request.consumer, permit);
        self.share(request.consumer).called = Some(permit);
        // If no turn was given out for this permit, the next ones come later.
        let delays_turns = match request.standing {
            Standing::New => true,
            Standing::Returned => false,
            // These can take every permit, so another consumer would never get a turn.
            Standing::Begun => self.queues().all(|it| it == request.consumer),
        };
        if let Some(last) = self.last_turn.filter(|at| delays_turns && *at > permit) {
            let pushed = last
                .saturating_add(self.interval)
                .min(2 * micros(TURNS_AHEAD));
            self.last_turn = Some(last.max(pushed));
        }
        Grant::Permit(duration(permit), self.given)
    }

    fn postpone(&mut self, request: &PermitRequest) -> Grant {
        let turn = self.next_turn();
        let is_next = turn <= micros(TURNS_AHEAD) && self.share(request.consumer).queued == 0;
        if is_next {
            self.give_turn(request.consumer);
        }
        if is_next || !request.may_queue {
            return Grant::Turn(delay(turn - WAKE_TIME));
        }
        let queued = self
            .consumers
            .values()
            .fold(0_u64, |sum, it| sum.saturating_add(it.queued));
        let wait = self
            .interval
            .saturating_mul(queued.try_into().unwrap_or(i64::MAX));
        let due = turn
            .saturating_add(wait.saturating_mul(2))
            .saturating_add(SPARE_TIME);
        Grant::Queued(self.queue(request.consumer, delay(due)))
    }

    /// Counts a message that joins the consumer's queue, and is due after `delay` without a turn. Returns that delay.
    pub(crate) fn queue(&mut self, consumer: &str, delay: Duration) -> Duration {
        let share = self.share(consumer);
        share.queued = share.queued.saturating_add(1);
        self.last_due = self.last_due.max(micros(delay));
        delay
    }

    fn next_permit(&self) -> i64 {
        self.after(self.last_permit).max(self.held_until())
    }

    /// Returns the time of the permit that follows one at this time, or the present if that is later.
    fn after(&self, permit: Option<i64>) -> i64 {
        permit.map_or(0, |at| at.saturating_add(self.interval).max(0))
    }

    fn share(&mut self, consumer: &str) -> &mut Share {
        self.consumers.entry(consumer.to_owned()).or_default()
    }

    fn serve(&mut self, consumer: &str, at: i64) {
        let share = self.share(consumer);
        share.served = share.served.max(Some(at));
    }
}

/// Turns.
impl Permits {
    fn next_turn(&self) -> i64 {
        self.next_permit()
            .max(self.after(self.last_turn.max(self.last_promise)))
    }

    fn give_turn(&mut self, consumer: &str) -> i64 {
        let turn = self.next_turn();
        self.last_turn = Some(turn);
        self.serve(consumer, turn);
        turn
    }

    /// Returns the number of turns that are left within this time.
    pub(in crate::db) fn free_turns(&self, ahead: Duration) -> u64 {
        let left = u64::try_from(micros(ahead) - self.next_turn());
        left.map_or(0, |left| left / self.interval.unsigned_abs().max(1) + 1)
    }

    /// Returns the consumers that have a queue.
    pub(in crate::db) fn queues(&self) -> impl Iterator<Item = &str> {
        let queues = self.consumers.iter().filter(|(_, it)| it.queued > 0);
        queues.map(|(consumer, _)| consumer.as_str())
    }

    /// Gives out up to `count` turns, each to the consumer that was served longest ago. `queues` has their first messages.
    /// Returns the messages that have got one, with its time.
    pub(in crate::db) fn give_turns<T>(
        &mut self,
        count: u64,
        mut queues: Vec<(&str, impl ExactSizeIterator<Item = T>)>,
    ) -> Vec<(T, i64)> {
        let mut turns = Vec::new();
        for _ in 0..count {
            let waiting = queues.iter_mut().filter(|(_, messages)| messages.len() > 0);
            let next =
                waiting.min_by_key(|(name, _)| self.consumers.get(*name).and_then(|it| it.served));
            let Some((consumer, messages)) = next else {
                break;
            };
            let share = self.share(consumer);
            // Only `set_queued` ends a queue, because the count is not exact.
            share.queued = share.queued.saturating_sub(1).max(1);
            turns.extend(messages.next().zip(Some(self.give_turn(consumer))));
        }
        turns
    }

    /// Corrects the length of a consumer's queue.
    pub(in crate::db) fn set_queued(&mut self, consumer: &str, count: u64) {
        self.share(consumer).queued = count;
        if self.queues().next().is_none() {
            self.last_due = 0;
        }
    }

    /// Returns the time from which the next turn follows after one interval, if any message needs one. It does not
    /// depend on the rate, except during a hold.
    pub(in crate::db) fn turn_after(&self) -> Option<i64> {
        self.queues().next()?;
        // If the last turn goes unused, the next need not wait for a whole interval.
        let unused = self
            .last_turn
            .filter(|at| self.last_permit < Some(at.saturating_sub(GRACE)));
        let retry = unused.map_or(i64::MAX, |at| at.saturating_add(GRACE + TURNS_RUN_OUT));
        Some(self.next_turn().min(retry).saturating_sub(self.interval))
    }

    /// Returns the latest [`turn_after`](Self::turn_after) of a limit that needs more turns now, or within `early`.
    pub(in crate::db) fn needs_turns_until(interval: Duration, early: Duration) -> i64 {
        micros(early).saturating_add(TURNS_RUN_OUT - micros(interval))
    }

    /// Returns the time from which the state is as good as a new one.
    pub(in crate::db) fn expires_at(&self) -> i64 {
        let throttled = self.throttled.iter().map(|(_, end)| *end);
        throttled
            .fold(self.next_turn().max(self.last_due), i64::max)
            .saturating_add(HOLD_GAP)
    }
}

/// Holds.
impl Permits {
    /// Gives out no permits for this time, because the service has refused a call of the `message` with this hash.
    ///
    /// Returns `false` and starts no hold if that message has caused one before. The service may refuse only that one.
    /// If it refuses all, the next call starts the hold.
    pub(crate) fn throttle(&mut self, message: u32, time: Duration) -> bool {
        let is_first = self.throttled.extract_if(.., |it| it.0 == message).count() == 0;
        self.throttled
            .push((message, micros(time).saturating_add(THROTTLED_MEMORY)));
        self.throttled
            .drain(..self.throttled.len().saturating_sub(MAX_THROTTLED));
        if is_first {
            self.hold_until(micros(time));
        }
        is_first
    }

    fn hold_until(&mut self, time: i64) {
        let [_, end] = self.hold.get_or_insert([0, 0]);
        *end = time.max(*end);
    }

    /// Returns the start and the end of the present hold.
    pub(in crate::db) fn hold(&self) -> Option<[i64; 2]> {
        self.hold.filter(|[_, end]| *end > 0)
    }

    pub(in crate::db) fn held_until(&self) -> i64 {
        self.hold().map_or(0, |[_, end]| end)
    }

    /// Returns `false` if there is no hold. The message that has caused it still cannot start another.
    pub(in crate::db) fn end_hold(&mut self) -> bool {
        self.hold.take_if(|[_, end]| *end > 0).is_some()
    }

    pub(in crate::db) const fn last_permit(&self) -> Option<i64> {
        self.last_permit
    }

    /// Adds a permit and a hold that were recorded elsewhere.
    pub(in crate::db) fn include(&mut self, last_permit: Option<i64>, held_until: i64) {
        if last_permit > self.last_permit {
            (self.last_permit, self.given) = (last_permit, self.given.wrapping_add(1));
        }
        if held_until > 0 {
            self.hold_until(held_until);
        }
    }
}

/// Rounds up, so that an interval is never too short.
pub(in crate::db) fn micros(time: Duration) -> i64 {
    time.as_nanos()
        .div_ceil(1_000)
        .try_into()
        .unwrap_or(i64::MAX)
}

/// Returns zero for a time in the past.
fn duration(micros: i64) -> Duration {
    Duration::from_micros(micros.try_into().unwrap_or(0))
}

fn delay(micros: i64) -> Duration {
    duration(micros).min(HandlerError::MAX_DELAY)
}
