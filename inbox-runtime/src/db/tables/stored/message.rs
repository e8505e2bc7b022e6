//! A message to store.

use std::time::SystemTime;

use super::key::{PARKED_IN_ORDER, StoredKey};
use super::park::{ParkedRetry, WaitingMessage};
use crate::db::driver::time::microseconds;

/// The start of the year 9999 in microseconds since 1970, which every database can store.
const MAX_DUE_TIME: u128 = 253_370_764_800_000_000;

/// A message to store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewMessage<'a> {
    pub(crate) message: WaitingMessage<'a>,
    pub(crate) ordering_key: Option<&'a StoredKey>,
    /// When the message is due, or `None` if it is due immediately.
    pub(crate) not_before: Option<SystemTime>,
    /// Whether its handler is inline, so that it only waits for its turn.
    pub(crate) is_parked: bool,
    /// Set if it has been tried. It is then the first of its ordering key.
    pub(crate) retry: Option<ParkedRetry<'a>>,
}

impl NewMessage<'_> {
    /// Returns the value of the column `is_stored`.
    pub(in crate::db) const fn is_stored(&self) -> i32 {
        if self.is_parked { PARKED_IN_ORDER } else { 1 }
    }

    /// Returns the due time in microseconds since 1970.
    pub(in crate::db) fn due(&self) -> Option<i64> {
        microseconds(self.not_before?)
            .min(MAX_DUE_TIME)
            .try_into()
            .ok()
    }
}

/// The result of inserting new messages.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inserted {
    pub(in crate::db) count: u64,
    /// The highest new id. Only PostgreSQL reports it, because only its ids can be below those of existing rows.
    pub(in crate::db) last_id: Option<i64>,
}
