//! Groups dead letters whose errors differ only in ids, amounts and times.

use std::time::SystemTime;

use sha2::{Digest as _, Sha256};

use super::letter::DeadLetter;
use super::reason::DeadLetterReason;
use crate::db::values::failure_text::FailureText;
use crate::log_mask::{ends_word, is_variable};

/// Precedes the names of a message's headers and fields in an error. They vary, so they are not part of its pattern.
pub(crate) const INVENTORY: &str = ". The message has: ";

/// A group of dead letters with the same consumer, reason and error pattern.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{DeadLetterCause, Filter};
/// # fn example(cause: DeadLetterCause) {
/// println!("{} times: {}", cause.count, cause.pattern); // 12 times: the account * is closed
/// let its_dead_letters = Filter::new().cause(cause.id);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct DeadLetterCause {
    /// The id of the group, for [`Filter::cause`](crate::admin::Filter::cause).
    pub id: String,
    /// The consumer, or `None` if no consumer handles the messages.
    pub consumer: Option<String>,
    /// Why the messages were dead-lettered.
    pub reason: DeadLetterReason,
    /// The error text, with `*` for each word that contains a digit or `@`.
    pub pattern: String,
    /// The number of dead letters.
    pub count: u64,
    /// The earliest failure of any of the messages, by the database's clock.
    #[serde(with = "crate::serde_time")]
    pub first_failed_at: SystemTime,
    /// The latest failure of any of the messages, by the database's clock.
    #[serde(with = "crate::serde_time")]
    pub last_failed_at: SystemTime,
}

/// Returns the value of the `cause` column.
pub(in crate::db) fn id(letter: &DeadLetter<'_>) -> String {
    let (consumer, reason) = (letter.consumer.unwrap_or_default(), letter.reason);
    let text = format!("{consumer}\0{reason}\0{}", pattern(letter.text.as_str()));
    hex::encode(&Sha256::digest(text)[..6])
}

impl FailureText {
    /// Returns the part that is the same for all messages that fail in this way.
    pub(crate) fn pattern(&self) -> String {
        pattern(self.as_str())
    }
}

/// Replaces the variable words of an error. Quoted words stay, because they often name a constraint, field or type.
pub(in crate::db) fn pattern(failure: &str) -> String {
    let failure = failure
        .split_once(INVENTORY)
        .map_or(failure, |(text, _)| text);
    let mut pattern = String::new();
    for part in failure.split_inclusive(ends_word) {
        let (word, end) = part.split_at(part.trim_end_matches(ends_word).len());
        pattern.extend([if is_variable(word) { "*" } else { word }, end]);
    }
    pattern
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_pattern_drops_values_and_keeps_names() {
        assert_eq!(
            super::pattern("\"orders_pkey\": (id)=(9f-ab-ü) of a.b@c.de costs €-1.50"),
            "\"orders_pkey\": (id)=(*) of * costs €*"
        );
    }
}
