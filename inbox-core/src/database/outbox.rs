//! Adds a message to the outbox. This takes no lock, so transactions that publish never wait for each other or a relay.

use std::borrow::Cow;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::Database;
use crate::message::{Envelope, MAX_ID_BYTES};
use crate::outgoing::Target;

/// The values of a new outbox row.
#[expect(
    missing_debug_implementations,
    reason = "the payload may be personal data"
)]
#[cfg_attr(
    not(any(feature = "postgres", feature = "sqlite", feature = "mysql")),
    allow(dead_code)
)]
pub struct OutboxRow<'a> {
    pub(super) target: &'a Target,
    pub(super) message_id: Option<&'a str>,
    pub(super) destination: &'a str,
    pub(super) ordering_key: Option<&'a str>,
    pub(super) headers: &'a str,
    pub(super) payload: &'a [u8],
    pub(super) delay_microseconds: Option<i64>,
}

#[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
impl OutboxRow<'_> {
    /// Returns the INSERT, given five parameter markers and the expression for the due time of a delayed row.
    pub(super) fn insert_sql(&self, parameters: &str, due: &str) -> String {
        let (status, due) = match self.delay_microseconds {
            Some(_) => ("delayed", due),
            None => ("pending", "NULL"),
        };
        format!(
            "INSERT INTO {} (message_id, destination, ordering_key, headers, payload, status, next_attempt_at) \
             VALUES ({parameters}, '{status}', {due})",
            self.target.outbox.quoted,
        )
    }
}

pub(crate) async fn insert<Db: Database>(
    conn: &mut Db::Connection,
    target: &Target,
    destination: &str,
    envelope: &Envelope,
    delay: Duration,
) -> sqlx::Result<()> {
    let is_delayed = !delay.is_zero();
    // A reminder for next week must not block the messages that are published until then.
    let key = envelope.key.as_deref().filter(|_| !is_delayed);
    let (key, headers) = (key.map(storable_key), envelope.to_document());
    let row = OutboxRow {
        target,
        message_id: envelope.id.as_deref(),
        destination,
        ordering_key: key.as_deref(),
        headers: &headers,
        payload: &envelope.payload,
        delay_microseconds: is_delayed.then(|| delay.as_micros().try_into().unwrap_or(i64::MAX)),
    };
    match Db::insert_outbox_row(conn, &row).await? {
        1 => Ok(()),
        _ => Err(sqlx::Error::Protocol(
            "the message was not written to the outbox (a trigger on the table?)".to_owned(),
        )),
    }
}

/// Returns an ordering key as it is stored: unchanged, or as `sha256:` and its hash if it has over 255 bytes or a NUL.
#[must_use]
pub fn storable_key(key: &str) -> Cow<'_, str> {
    if key.len() > MAX_ID_BYTES || key.contains('\0') {
        return format!("sha256:{}", hex(&Sha256::digest(key))).into();
    }
    key.into()
}

/// Returns the PostgreSQL notification channel of a table. It is a hash, because a channel name has at most 63 bytes.
#[must_use]
pub fn channel(table: &str) -> String {
    format!("inbox_{}", hex(&Sha256::digest(table)[..8]))
}

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}
