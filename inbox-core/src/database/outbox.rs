//! The values of a new outbox row.

use std::borrow::Cow;

use sha2::{Digest as _, Sha256};

use crate::message::MAX_ID_BYTES;

/// The values of a new outbox row. Inserting it takes no lock, so transactions that publish never wait for each other.
#[expect(
    missing_debug_implementations,
    reason = "the payload may be personal data"
)]
#[cfg_attr(not(feature = "postgres"), allow(dead_code))]
pub struct OutboxRow<'a> {
    /// The quoted name of the outbox.
    pub(crate) table: &'a str,
    /// The channel to notify, on PostgreSQL.
    pub(crate) channel: Option<String>,
    pub(crate) message_id: Option<&'a str>,
    pub(crate) destination: &'a str,
    pub(crate) is_local: bool,
    pub(crate) ordering_key: Option<&'a str>,
    pub(crate) headers: &'a str,
    pub(crate) payload: &'a [u8],
    pub(crate) caused_by: Option<&'a str>,
    pub(crate) tenant: Option<&'a str>,
    pub(crate) delay_microseconds: Option<i64>,
}

#[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
impl OutboxRow<'_> {
    /// Returns the INSERT, given the SQL for its values. The last one is the due time, or NULL without a delay.
    pub(super) fn insert_sql(&self, values: &str) -> String {
        let status = self.delay_microseconds.map_or("pending", |_| "scheduled");
        format!(
            "INSERT INTO {} (message_id, destination, ordering_key, headers, payload, caused_by, tenant, \
             next_attempt_at, status, is_local) VALUES ({values}, '{status}', {})",
            self.table,
            u8::from(self.is_local),
        )
    }
}

/// Returns an ordering key as it is stored: unchanged, or as `sha256:` and its hash if it has over 255 bytes or a NUL.
#[must_use]
pub fn storable_key(key: &str) -> Cow<'_, str> {
    if key.len() > MAX_ID_BYTES || key.contains('\0') {
        return format!("sha256:{}", hex::encode(Sha256::digest(key))).into();
    }
    key.into()
}

/// Returns the PostgreSQL notification channel of a table. It is a hash, because a channel name has at most 63 bytes.
#[must_use]
pub fn channel(table: &str) -> String {
    format!("inbox_{}", hex::encode(&Sha256::digest(table)[..8]))
}
