//! A message to store, and its ordering key.

use std::time::SystemTime;

use inbox_core::__internal::storable_key;

use super::park::WaitingMessage;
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
}

impl NewMessage<'_> {
    /// Returns the due time in microseconds since 1970.
    pub(in crate::db) fn due(&self) -> Option<i64> {
        microseconds(self.not_before?)
            .min(MAX_DUE_TIME)
            .try_into()
            .ok()
    }
}

/// An ordering key as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct StoredKey(pub(super) String);

impl StoredKey {
    /// Replaces a key that has a NUL or more than 255 bytes with `sha256:` and its hash.
    pub(crate) fn new(key: &str) -> Self {
        Self(storable_key(key).into_owned())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

/// The result of inserting new messages.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inserted {
    pub(in crate::db) count: u64,
    /// The highest new id. Only PostgreSQL reports it, because only its ids can be below those of existing rows.
    pub(in crate::db) last_id: Option<i64>,
}
