//! The unsettled deliveries of an assignment that polls: the room in its prefetch, and the leases that are due.
#![cfg_attr(not(all(feature = "nats", feature = "redis")), allow(dead_code))]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::time::{Interval, MissedTickBehavior};

/// Ticks for [`Leases::renew`]. With their period as the age, no lease gets older than a third of `lease`.
pub(super) fn renewals(lease: Duration) -> Interval {
    let mut ticks = tokio::time::interval((lease / 6).max(Duration::from_millis(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// `H` is the handle by which the broker knows a delivery: an ack subject, a receipt, the id of an entry.
#[derive(Debug)]
pub(super) struct Leases<H> {
    prefetch: usize,
    /// By token.
    unsettled: BTreeMap<u64, Lease<H>>,
    /// Settles that the server has not confirmed yet.
    settling: usize,
    /// Messages that were asked for and have not come.
    requested: usize,
}

#[derive(Debug)]
struct Lease<H> {
    handle: H,
    /// When the server last began to wait for it.
    renewed: Instant,
}

impl<H> Leases<H> {
    pub(super) const fn new(prefetch: usize) -> Self {
        Self {
            prefetch,
            unsettled: BTreeMap::new(),
            settling: 0,
            requested: 0,
        }
    }

    pub(super) fn room(&self) -> usize {
        let taken = self.unsettled.len() + self.settling + self.requested;
        self.prefetch.saturating_sub(taken)
    }

    /// How many messages to pull now. To save requests, while one is open the next waits until half of the prefetch is
    /// free.
    pub(super) fn wanted(&self) -> Option<usize> {
        let room = self.room();
        let is_enough = self.requested == 0 || room >= self.prefetch.div_ceil(2);
        (room > 0 && is_enough).then_some(room)
    }

    pub(super) const fn on_requested(&mut self, messages: usize) {
        self.requested += messages;
    }

    /// So many of the messages asked for will not come.
    pub(super) const fn on_expired(&mut self, messages: usize) {
        self.requested = self.requested.saturating_sub(messages);
    }

    /// Whether an answer of the server is due.
    pub(super) const fn is_waiting(&self) -> bool {
        self.requested > 0
    }

    pub(super) fn take(&mut self, number: u64, handle: H, renewed: Instant) {
        self.requested = self.requested.saturating_sub(1);
        self.unsettled.insert(number, Lease { handle, renewed });
    }

    /// Returns the handle; `None` if the token is void. Its room stays taken until [`Self::on_settled`].
    pub(super) fn settle(&mut self, number: u64) -> Option<H> {
        let lease = self.unsettled.remove(&number)?;
        self.settling += 1;
        Some(lease.handle)
    }

    pub(super) const fn on_settled(&mut self) {
        self.settling = self.settling.saturating_sub(1);
    }

    pub(super) fn handles(&self) -> impl Iterator<Item = &H> {
        self.unsettled.values().map(|lease| &lease.handle)
    }

    /// Calls `renew`, which returns whether it succeeded, for each lease that is at least `age` old.
    pub(super) fn renew(&mut self, age: Duration, now: Instant, mut renew: impl FnMut(&H) -> bool) {
        for lease in self.unsettled.values_mut() {
            if now.saturating_duration_since(lease.renewed) >= age && renew(&lease.handle) {
                lease.renewed = now;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(leases: &mut Leases<u64>, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            leases.take(number, number, Instant::now());
        }
    }

    #[test]
    fn no_more_is_asked_for_than_there_is_room() {
        let mut leases = Leases::new(4);
        assert_eq!(leases.wanted(), Some(4));
        leases.on_requested(4);
        assert_eq!(leases.wanted(), None);
        take(&mut leases, 1..=4);
        assert_eq!(leases.wanted(), None, "all are in flight");
        assert_eq!(leases.settle(2), Some(2));
        assert_eq!(leases.wanted(), None, "the server does not know it yet");
        leases.on_settled();
        assert_eq!(leases.wanted(), Some(1));
        leases.on_requested(1);
        leases.settle(1);
        leases.on_settled();
        assert_eq!(leases.wanted(), None, "a request of one would be wasteful");
        leases.settle(3);
        leases.on_settled();
        assert_eq!(leases.wanted(), Some(2));
    }

    #[test]
    fn what_did_not_come_is_asked_for_again() {
        let mut leases = Leases::new(4);
        leases.on_requested(4);
        take(&mut leases, [1]);
        leases.on_expired(3);
        assert!(!leases.is_waiting());
        assert_eq!(leases.wanted(), Some(3));
    }

    #[test]
    fn a_delivery_is_settled_once() {
        let mut leases = Leases::new(2);
        leases.on_requested(2);
        take(&mut leases, [7]);
        assert_eq!(leases.settle(7), Some(7));
        assert_eq!(leases.settle(7), None);
        assert_eq!(leases.settle(8), None);
    }

    #[test]
    fn a_prefetch_of_one_works() {
        let mut leases = Leases::new(1);
        assert_eq!(leases.wanted(), Some(1));
        leases.on_requested(1);
        take(&mut leases, [1]);
        assert_eq!(leases.wanted(), None);
        leases.settle(1);
        leases.on_settled();
        assert_eq!(leases.wanted(), Some(1));
    }

    #[test]
    fn only_what_is_unsettled_and_old_is_renewed() {
        let age = Duration::from_secs(1);
        let now = Instant::now();
        let mut leases = Leases::new(4);
        leases.on_requested(3);
        for number in 1..=2 {
            leases.take(number, number, now);
        }
        leases.take(3, 3, now + age);
        leases.settle(1);
        let mut renewed = Vec::new();
        let mut renew = |leases: &mut Leases<u64>, at, works| {
            renewed.clear();
            leases.renew(age, at, |handle| {
                renewed.push(*handle);
                works
            });
            renewed.clone()
        };
        assert!(renew(&mut leases, now, true).is_empty());
        assert_eq!(renew(&mut leases, now + age, false), [2]);
        assert_eq!(
            renew(&mut leases, now + age, true),
            [2],
            "it did not work before"
        );
        assert!(renew(&mut leases, now + age, true).is_empty());
        assert_eq!(renew(&mut leases, now + age * 2, true), [2, 3]);
    }
}
