//! The placeholder ids of waiting messages that have yet to be identified.
//!
//! They are stored with a tenant that no message can have, so they never collide with a producer's id.

use inbox_core::__private::{split_stored_id, stored_id};

use super::tenant::UNKNOWN_TENANT;

/// [`of_replay`] in SQL, for the dead letter `letter`. Unlike `||`, `replace` works on every database.
pub(super) const OF_LETTER: &str =
    "replace('inbox:dead-letter:N\x1F \x1F', 'N', CAST(letter.id AS CHAR(20)))";

/// The condition that a row has a placeholder. The common prefix lets the index by id find such rows.
pub(super) const IS_PLACEHOLDER: &str =
    "message_id >= 'inbox:' AND message_id < 'inbox;' AND recipients IS NOT NULL";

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
