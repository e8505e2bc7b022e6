//! The placeholder ids of waiting messages that have yet to be identified.
//!
//! They are stored with a tenant that no message can have, so they never collide with a producer's id.

use inbox_core::__private::{split_stored_id, stored_id};

use super::tenant::UNKNOWN_TENANT;

/// [`of_replay`] in SQL, for the dead letter `letter`. Unlike `||`, `replace` works on every database.
pub(super) const OF_LETTER: &str =
    "replace('inbox:dead-letter:N\x1F \x1F', 'N', CAST(letter.id AS CHAR(20)))";

/// Returns the condition that no row of `consumer`, which is an SQL expression, has a placeholder.
///
/// Such a row may be a copy of any message, so the purge must forget none. The common prefix lets the index by id find it.
pub(super) fn none_in(messages: &str, consumer: &str) -> String {
    format!(
        "0 = (SELECT count(*) FROM {messages} AS queued WHERE message_id >= 'inbox:' AND message_id < 'inbox;' \
         AND recipients IS NOT NULL AND consumer_name = {consumer})"
    )
}

pub(super) fn of_replay(letter: i64) -> String {
    stored(&format!("inbox:dead-letter:{letter}"))
}

pub(super) fn of_parked() -> String {
    stored(&format!("inbox:parked:{:032x}", fastrand::u128(..)))
}

/// Returns the dead letter that the message was replayed from.
pub(super) fn letter(id: &str) -> Option<i64> {
    let (id, _) = split_stored_id(id);
    id.strip_prefix("inbox:dead-letter:")?.parse().ok()
}

fn stored(id: &str) -> String {
    stored_id(id, Some(UNKNOWN_TENANT)).into_owned()
}
