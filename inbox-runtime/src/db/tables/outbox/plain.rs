//! Reads the rows that an application has written with plain SQL instead of `publish`.
//!
//! Such a row has no `headers`. Its other columns are the whole message, and nothing has checked them yet.

use inbox_core::__internal::{
    MAX_DESTINATION_BYTES, MAX_ID_BYTES, default_created_at, storable_key,
};
use inbox_core::{Envelope, MessageId};

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Row;

/// Returns the message in a row, even if it is [malformed](problem).
pub(in crate::db) fn envelope<Db: Dialect>(
    row: &Row<Db>,
    payload: bytes::Bytes,
) -> sqlx::Result<Envelope> {
    let mut envelope = Envelope::new(payload).id(row.text("message_id")?);
    envelope.key = row.optional_text("ordering_key")?;
    envelope.message_type = row.optional_text("message_type")?;
    if let Some(time) = row.optional_time("created_at_micros")? {
        default_created_at(&mut envelope.headers, time);
    }
    Ok(envelope)
}

/// Returns the reason why the message in a row must not be sent, if there is one.
pub(super) fn problem<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Option<String>> {
    // Two such ids could read the same, and the receiver would skip the second message.
    for column in ["message_id", "destination", "message_type"] {
        if String::from_utf8(row.optional_bytes(column)?.unwrap_or_default()).is_err() {
            return Ok(Some(format!("its {column} is not UTF-8")));
        }
    }
    Ok(
        if let Err(error) = MessageId::new(&row.text("message_id")?) {
            Some(error.to_string())
        } else if !(1..=MAX_DESTINATION_BYTES).contains(&row.bytes("destination")?.len()) {
            Some(format!(
                "its destination must have 1 to {MAX_DESTINATION_BYTES} bytes"
            ))
        } else if !can_block(row)? {
            Some(format!(
                "its ordering_key must be UTF-8 without U+0000, and have at most {MAX_ID_BYTES} bytes"
            ))
        } else if row.optional_time("created_at_micros")?.is_none() {
            // SQLite accepts any text.
            Some("its created_at is not a time; leave that column to its default".to_owned())
        } else {
            None
        },
    )
}

/// Returns `true` if the row's key can become a `blocked_key`, which is indexed and searched as text.
pub(super) fn can_block<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<bool> {
    let key = String::from_utf8(row.optional_bytes("ordering_key")?.unwrap_or_default());
    Ok(key.is_ok_and(|key| storable_key(&key) == key))
}
