//! Decides which resent messages a round reads, in addition to its new and due ones.
//!
//! A *sweep* reads them oldest first. It passes no message that is unconfirmed, which preserves their order, except
//! that it leaves a failing destination to the next sweep.

use std::time::Duration;

use indexmap::IndexMap;

use super::outcome::Attempt;
use super::rests::Rests;
use crate::db::{FullPolls, OutboxMessage, ResendPosition};

pub(super) struct Resends {
    /// The position of the running sweep.
    sweep: Option<ResendPosition>,
    /// Whether the sweep waits for the next poll. After a round without results, its messages are behind a late call.
    is_stalled: bool,
    /// Limits the sweeps, because each has to pass all messages of the failing destinations.
    pauses: FullPolls,
}

impl Resends {
    pub(super) fn new(min_pause: Duration) -> Self {
        Self {
            sweep: None,
            is_stalled: false,
            pauses: FullPolls::new(min_pause),
        }
    }

    /// Returns where the next round reads resent messages, or `None` if it reads none.
    pub(super) fn position(&self) -> Option<&ResendPosition> {
        self.sweep.as_ref().filter(|_| !self.is_stalled)
    }

    /// Reads no resent messages in the next round.
    pub(super) const fn stall(&mut self) {
        self.is_stalled = true;
    }

    pub(super) fn record_poll(&mut self, has_resends: bool) {
        self.is_stalled = false;
        if has_resends && self.pauses.time_left().is_zero() {
            self.sweep.get_or_insert_default();
        }
    }

    /// Moves to the first resent message that a round has read, or ends the sweep if there is none.
    ///
    /// A sweep reads a destination that gets no retry now only once, for the first attempts among its messages.
    pub(super) fn record_read(
        &mut self,
        messages: &[OutboxMessage],
        rests: &Rests,
        took: Duration,
    ) {
        let (Some(sweep), false) = (&mut self.sweep, self.is_stalled) else {
            return;
        };
        let resent = || messages.iter().filter(|message| message.is_resent());
        if let Some(first) = resent().next() {
            sweep.row = first.row;
            let destinations = resent().map(|message| &message.destination);
            self.skip(destinations.filter(|name| rests.is_closed(name)));
        } else {
            self.sweep = None;
            self.pauses.record(took);
        }
    }

    /// Leaves these destinations to the next sweep.
    fn skip<'d>(&mut self, destinations: impl Iterator<Item = &'d String>) {
        let Some(sweep) = &mut self.sweep else {
            return;
        };
        for name in destinations {
            if !sweep.skipped.contains(name) {
                sweep.skipped.push(name.clone());
            }
        }
    }

    /// Skips the destinations that confirmed none of their resent messages.
    pub(super) fn record_results(&mut self, tried: &[Attempt]) {
        if self.sweep.is_none() {
            return;
        }
        self.is_stalled = tried.is_empty();
        let mut destinations = IndexMap::<_, bool>::new();
        for (message, result) in tried.iter().filter(|(message, _)| message.is_resent()) {
            *destinations.entry(&message.destination).or_default() |= result.is_ok();
        }
        destinations.retain(|_, has_confirmed| !*has_confirmed);
        self.skip(destinations.into_keys());
    }
}
