//! What a message does about its ordering key. It never overtakes an earlier, unfinished message of that key.
//!
//! The unfinished messages of an inline handler's key form one sequence: its rows, then its jobs in the queue, then
//! those at the broker.
//!
//! | the earlier message waits | so the later ones |
//! |---|---|
//! | in memory | stay in the queue, because it reserves their key (`dispatch/order.rs`) |
//! | at the broker | return there too, because its assignment is closed (`dispatch/order.rs`) |
//! | in the database | find its row with their claim, and are parked behind it (`stored/store.rs` writes their rows) |
//!
//! A parked delivery is acked only after its row has committed, and the rows run like stored messages, in any process
//! (`db/tables/stored/order.rs`). Once they are done, the next claim finds none, and its message runs inline. So no
//! process has to remember that a key waits, and a crash loses only states that the redelivery's claim finds again.
//!
//! While the key's head has failed, that is, waits for a retry or an operator, all later messages are parked, so that
//! they take no place at the broker. Once the rows are running, only one message is parked for every two that finish,
//! and the others wait in memory. Otherwise a busy key would gain rows faster than it loses them, and would never run
//! inline again. They wait there only for [`MAX_WAIT`], because they fill the prefetch.
//!
//! A dead letter gets a row too. If it blocks its key, that row is a head that has failed.

use std::time::{Duration, Instant};

use super::outcome::{Cause, Retry};
use crate::db::StoredKey;

/// The age at which a delivery stops waiting in memory for the rows of its key, whatever they are doing.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(3);

/// The limits of the time between two looks at the rows.
const MIN_DELAY: Duration = Duration::from_millis(20);
const MAX_DELAY: Duration = Duration::from_millis(250);

/// More rows than a key can finish between two looks.
pub(super) const WATCHED_ROWS: usize = 128;

#[derive(Default)]
pub(crate) enum Order {
    /// It has no key, or its key needs nothing from this message.
    #[default]
    Free,
    /// An inline delivery that lacks the key of its handler's `order_by`. It is dead-lettered like a stored one.
    Missing,
    /// An inline delivery, whose claim looks for rows of its key. If it is parked, it becomes one of them.
    Keeps(StoredKey),
    /// Its claim has found rows that are running, and it waits for them in memory.
    Drains(StoredKey, RowsAhead),
    /// It will not run inline, but be parked behind the rows of its key, along with up to this many later jobs.
    Parks { key: StoredKey, followers: usize },
    /// A row that is the head of its key. If it `blocks`, its dead letter keeps the rows behind it waiting.
    Head { blocks: bool },
    /// Its handler has said that it came too early, so it lets the later messages of its key pass.
    Left,
}

/// The first rows of a key, at the time when a delivery began to wait for them in memory.
pub(crate) struct RowsAhead {
    ids: Vec<i64>,
    since: Instant,
}

impl Order {
    /// Returns the key of an inline delivery that must not overtake, nor be overtaken.
    pub(crate) const fn kept_key(&self) -> Option<&StoredKey> {
        match self {
            Self::Keeps(key) | Self::Drains(key, _) | Self::Parks { key, .. } => Some(key),
            Self::Free | Self::Missing | Self::Head { .. } | Self::Left => None,
        }
    }

    /// Makes an inline delivery go behind the rows of its key.
    pub(crate) fn park(&mut self, followers: usize) {
        if let Some(key) = self.kept_key().cloned() {
            *self = Self::Parks { key, followers };
        }
    }

    /// Decides how an inline delivery waits for the `unfinished` rows of its key, whose head has not failed.
    pub(super) fn wait_for(&mut self, unfinished: Vec<i64>) -> Retry {
        let (first, now) = (unfinished.first().copied(), Instant::now());
        if let (Self::Keeps(key), Some(_)) = (&self, first) {
            let ahead = RowsAhead {
                ids: unfinished,
                since: now,
            };
            *self = Self::Drains(key.clone(), ahead);
        }
        let (Self::Drains(_, ahead), Some(first)) = (self, first) else {
            return Retry::REQUEUE;
        };
        let finished = ahead.ids.iter().take_while(|id| **id != first).count();
        decide(finished, now - ahead.since)
    }
}

/// Decides about a message that has `waited` in memory while this many rows have `finished`.
fn decide(finished: usize, waited: Duration) -> Retry {
    match (finished / 2).checked_sub(1) {
        Some(followers) => Retry::new(Cause::Behind(followers)),
        None => Retry::new(Cause::Draining).after(waited.clamp(MIN_DELAY, MAX_DELAY)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn one_message_is_parked_for_two_rows_that_finish() {
        let draining = |delay| Retry::new(Cause::Draining).after(delay);
        for (finished, waited, expected) in [
            (0,  Duration::ZERO, draining(MIN_DELAY)),
            (1,  MAX_WAIT,       draining(MAX_DELAY)),
            (2,  MAX_WAIT,       Retry::new(Cause::Behind(0))),
            (21, MIN_DELAY,      Retry::new(Cause::Behind(9))),
        ] {
            assert_eq!(decide(finished, waited), expected, "{finished}, {waited:?}");
        }
    }
}
