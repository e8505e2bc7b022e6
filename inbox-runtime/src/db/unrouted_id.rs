//! The generated ids of waiting messages that have yet to be routed and identified.
//!
//! An id is `parked:RANDOM` or `dead-letter:ID`, followed by `:CONSUMER` if no other consumer may get the message.

/// [`of_replay`] in SQL, for the dead letter `letter`. Unlike `||`, `replace` works on every database.
pub(super) const OF_LETTER: &str = "COALESCE( \
    replace(replace('dead-letter:N:C', 'N', CAST(letter.id AS CHAR(20))), 'C', letter.consumer_name), \
    replace('dead-letter:N', 'N', CAST(letter.id AS CHAR(20))))";

pub(super) fn of_replay(letter: i64, only_for: Option<&str>) -> String {
    format!("dead-letter:{letter}{}", suffix(only_for))
}

pub(super) fn of_parked(only_for: Option<&str>) -> String {
    format!("parked:{:032x}{}", fastrand::u128(..), suffix(only_for))
}

pub(super) fn is_parked(id: &str) -> bool {
    id.starts_with("parked:")
}

/// Returns the dead letter that the message was replayed from.
pub(super) fn letter(id: &str) -> Option<i64> {
    id.strip_prefix("dead-letter:")?
        .split(':')
        .next()?
        .parse()
        .ok()
}

pub(super) fn only_for(id: &str) -> Option<&str> {
    id.splitn(3, ':').nth(2)
}

fn suffix(only_for: Option<&str>) -> String {
    only_for.map(|name| format!(":{name}")).unwrap_or_default()
}
