//! Decides when the steps of one rate limit make their calls. Nothing here reads a clock or the database.
//!
//! A *permit* allows one call. It is given out only just before its time, so that throttling takes effect immediately. A step
//! that would have to wait longer gets a *ticket*: a time at which to ask again. Tickets are spaced like permits, so
//! waiting messages return at the limit's rate, however many there are.
//!
//! A ticket reserves nothing, and nobody needs to show one. A lost ticket or a wrong guess about who has waited can
//! therefore change the order of the calls, but never their rate.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// The longest time for which a permit is given out in advance.
pub(crate) const MAX_PATIENCE: Duration = Duration::from_millis(100);

/// A ticket is due this long before its permit, because it takes a while to wake a message in the database.
const LEAD: Duration = Duration::from_millis(50);

/// A shorter queue ends by itself before a check of it would help.
const LONG_QUEUE: Duration = Duration::from_secs(1);

/// How long a consumer still counts as limited after its last wait.
const MEMORY: Duration = Duration::from_secs(10);

/// A step's request for a permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PermitRequest {
    pub(crate) consumer: &'static str,
    /// Whether the message has waited or taken a permit before. It then passes the new messages.
    pub(crate) has_priority: bool,
    /// How far in advance it accepts a permit.
    pub(crate) patience: Duration,
}

/// The response to a [`PermitRequest`], with the time from which it applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grant {
    Permit(Duration),
    Ticket(Duration),
}

/// The state of one rate limit. Its times are microseconds from the present, and are negative in the past.
///
/// Other versions read it too, so only add fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Permits {
    /// The next permit follows from this and the rate, so that a new rate applies immediately.
    last_permit: Option<i64>,
    /// The end of a wait that the service has asked for.
    #[serde(rename = "held_until")]
    throttled_until: i64,
    /// The end of the queue of new messages.
    next_ticket: i64,
    /// The end of the queue of messages with priority.
    next_priority_ticket: i64,
    /// The end of each consumer's latest wait, for the status.
    waits: BTreeMap<String, i64>,
}

impl Permits {
    /// Moves the present forward.
    pub(crate) fn advance(&mut self, time: Duration) {
        let times = [
            &mut self.throttled_until,
            &mut self.next_ticket,
            &mut self.next_priority_ticket,
        ];
        let times = times.into_iter().chain(&mut self.last_permit);
        for at in times.chain(self.waits.values_mut()) {
            *at = at.saturating_sub(micros(time));
        }
        self.waits.retain(|_, until| *until > -micros(MEMORY));
    }

    /// Gives out a permit or a ticket. `interval` is the time between two permits.
    pub(crate) fn take(&mut self, interval: Duration, request: PermitRequest) -> Grant {
        let may_pass = request.has_priority || self.is_idle(interval);
        let (permit, interval) = (self.next_permit(interval).max(0), micros(interval));
        let mut ticket = permit.max(self.next_priority_ticket);
        if !request.has_priority {
            ticket = ticket.max(self.next_ticket);
        }
        if (may_pass || ticket == permit) && permit <= micros(request.patience) {
            self.last_permit = Some(permit);
            self.record_wait(request.consumer, permit);
            return Grant::Permit(duration(permit));
        }
        match request.has_priority {
            true => self.next_priority_ticket = ticket.saturating_add(interval),
            false => self.next_ticket = ticket.saturating_add(interval),
        }
        self.record_wait(request.consumer, ticket);
        Grant::Ticket(duration(ticket).saturating_sub(LEAD))
    }

    /// Returns the length of the queue if it is long, although a permit has gone unused. The tickets' holders are then
    /// late or gone.
    pub(crate) fn doubtful_queue(&self, interval: Duration) -> Option<Duration> {
        let length = duration(self.next_ticket.max(self.next_priority_ticket));
        (length > LONG_QUEUE && self.is_idle(interval)).then_some(length)
    }

    /// Forgets the tickets that are due after this time.
    pub(crate) fn shorten_queue(&mut self, length: Duration) {
        let ends = [&mut self.next_ticket, &mut self.next_priority_ticket];
        for end in ends.into_iter().chain(self.waits.values_mut()) {
            *end = micros(length).min(*end);
        }
    }

    /// Gives out no permits for this time, because a call of `consumer` was refused.
    pub(crate) fn throttle(&mut self, consumer: &str, time: Duration) {
        self.throttled_until = self.throttled_until.max(micros(time));
        self.record_wait(consumer, micros(time));
    }

    /// Ends the throttling and forgets the tickets, because their steps are about to ask again. Any that stay parked are
    /// due by `last_due`.
    pub(crate) fn restart(&mut self, last_due: Duration) {
        self.shorten_queue(last_due);
        (
            self.throttled_until,
            self.next_ticket,
            self.next_priority_ticket,
        ) = (0, 0, 0);
    }

    /// Returns the consumers that have had to wait recently, with the time until the last of their tickets is due.
    pub(crate) fn waits(&self) -> impl Iterator<Item = (&str, Duration)> {
        self.waits
            .iter()
            .map(|(consumer, until)| (consumer.as_str(), duration(*until)))
    }

    fn next_permit(&self, interval: Duration) -> i64 {
        let after_last = self
            .last_permit
            .map(|last| last.saturating_add(micros(interval)));
        after_last.unwrap_or(i64::MIN).max(self.throttled_until)
    }

    /// Returns `true` if a whole permit has gone unused.
    fn is_idle(&self, interval: Duration) -> bool {
        self.next_permit(interval).saturating_add(micros(interval)) <= 0
    }

    fn record_wait(&mut self, consumer: &str, until: i64) {
        if until > 0 {
            let latest = self.waits.entry(consumer.to_owned()).or_default();
            *latest = until.max(*latest);
        }
    }
}

/// Rounds up, so that an interval is never too short.
fn micros(time: Duration) -> i64 {
    time.as_nanos()
        .div_ceil(1_000)
        .try_into()
        .unwrap_or(i64::MAX)
}

/// Returns zero for a time in the past.
fn duration(micros: i64) -> Duration {
    Duration::from_micros(micros.try_into().unwrap_or(0))
}
