//! The ordering key of a row.

use inbox_core::__internal::storable_key;

/// The value of `is_stored` for an inline handler's message that was parked with its ordering key.
///
/// Such a row is a stored one to every version, because it must outlive its lease as a reminder. Unlike the row
/// of a stored handler, it cannot be rerun.
pub(in crate::db) const PARKED_IN_ORDER: i32 = 2;

/// The value that such a row gets when it blocks its key. Commit 37b482a0 ends the block of a row with the value 2.
pub(in crate::db) const BLOCKING_IN_ORDER: i32 = 3;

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
