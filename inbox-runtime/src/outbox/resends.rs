//! Decides which resent messages a round reads, in addition to its new and due ones.
//!
//! A *sweep* reads them oldest first. It passes no message that is unconfirmed, which preserves their order, except
//! that it leaves a failing destination to the next sweep.

use std::time::Duration;

use indexmap::IndexMap;

use super::outcome::Attempt;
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
    pub(super) fn record_read(&mut self, messages: &[OutboxMessage], took: Duration) {
        let (Some(sweep), false) = (&mut self.sweep, self.is_stalled) else {
            return;
        };
        if let Some(first) = messages.iter().find(|message| message.is_resent()) {
            sweep.row = first.row;
        } else {
            self.sweep = None;
            self.pauses.record(took);
        }
    }

    /// Leaves these destinations to the next sweep.
    pub(super) fn skip(&mut self, mut destinations: Vec<String>) {
        if let Some(sweep) = &mut self.sweep {
            destinations.retain(|name| !sweep.skipped.contains(name));
            sweep.skipped.append(&mut destinations);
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
        self.skip(destinations.into_keys().cloned().collect());
    }
}
