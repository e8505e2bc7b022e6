//! Error text that every database can store.

use std::borrow::Cow;
use std::fmt;

use inbox_core::__internal::errors::FROM_DATABASE;
use inbox_core::__internal::{chain, with_causes};
use sqlx::error::DatabaseError;

use crate::log_mask::masked;

/// Begins the failure of a handler that lost its lease by blocking. Later runs read it, so it is part of the stored
/// format, and must not change.
const BLOCKED_THREAD: &str = "the handler blocked its thread for longer than the lease";

/// Error text in a form that every database can store.
///
/// U+0000 is escaped as `\0`. Text longer than [`FailureText::MAX_BYTES`] is truncated at a character boundary, and
/// gets a suffix that says so.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureText(String);

impl FailureText {
    /// The maximum length in bytes, not counting the truncation suffix.
    pub const MAX_BYTES: usize = 4000;

    /// Returns `true` if the text needs no escaping or truncation.
    pub(crate) fn takes(text: &str) -> bool {
        text.len() <= Self::MAX_BYTES && !text.contains('\0')
    }

    /// Escapes and truncates `text`.
    #[must_use]
    pub fn new(text: impl fmt::Display) -> Self {
        Self(escaped(&text.to_string(), Self::MAX_BYTES))
    }

    /// Formats an error with its whole `source()` chain.
    #[must_use]
    pub fn of_error(error: &(dyn std::error::Error + 'static)) -> Self {
        let mut text = with_causes(error);
        // A handler that has matched `sqlx::Error::Database` can return its content, which does not name its origin.
        if let Some(bare) = chain(error).find_map(|it| it.downcast_ref::<Box<dyn DatabaseError>>())
            && !text.contains(FROM_DATABASE)
        {
            text.insert_str(text.find(&bare.to_string()).unwrap_or(0), FROM_DATABASE);
        }
        match chain(error).find_map(exceeded_setting) {
            Some(setting) => Self::new(format_args!("{text} (the server's `{setting}`)")),
            None => Self::new(text),
        }
    }

    /// Describes a handler that has blocked its thread. The `rest` of the sentence is only for operators.
    pub(crate) fn of_blocked_thread(rest: &str) -> Self {
        Self(format!("{BLOCKED_THREAD}{rest}"))
    }

    pub(crate) fn is_of_blocked_thread(&self) -> bool {
        self.0.starts_with(BLOCKED_THREAD)
    }

    /// Returns the text for the log, without the values in a database's error.
    pub(crate) fn masked(&self) -> String {
        masked(&self.0)
    }

    /// Returns the text, which may quote a message and must not be logged.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Returns the PostgreSQL setting that has ended a transaction. The server's message does not name it.
fn exceeded_setting(error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    match &*error
        .downcast_ref::<sqlx::Error>()?
        .as_database_error()?
        .code()?
    {
        "25P03" => Some("idle_in_transaction_session_timeout"),
        "25P04" => Some("transaction_timeout"),
        _ => None,
    }
}

/// Escapes and truncates descriptive text so that every database can store it. Never use it on the id of a claim.
pub(in crate::db) fn storable(text: Cow<'_, str>) -> Cow<'_, str> {
    if FailureText::takes(&text) {
        text
    } else {
        Cow::Owned(FailureText::new(text).as_str().to_owned())
    }
}

/// Returns the id of a dead letter as it is stored. A valid id is unchanged, but an invalid one can have any length,
/// and PostgreSQL rejects an index entry above 2,704 bytes.
pub(in crate::db) fn storable_id(id: &str) -> String {
    escaped(id, 2000)
}

fn escaped(text: &str, max_bytes: usize) -> String {
    let mut text = text.replace('\0', "\\0");
    if text.len() > max_bytes {
        let full = text.len();
        text.truncate(text.floor_char_boundary(max_bytes));
        text.push_str(&format!("... [truncated, {full} bytes total]"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_cut_on_a_character_border_and_marked() {
        let text = FailureText::new(format!("\0{}", "😀".repeat(5000)));
        assert!(text.as_str().starts_with("\\0😀"));
        assert!(text.as_str().ends_with("[truncated, 20002 bytes total]"));
        assert!(!text.as_str().contains('\0'));
    }

    #[test]
    fn a_blocked_thread_is_recognized_in_the_words_of_the_last_release() {
        let stored = "the handler blocked its thread for longer than the lease, which expired because it could not be \
            renewed; move the blocking work to `tokio::task::spawn_blocking`, or raise the builder's `lease`";
        assert!(FailureText::new(stored).is_of_blocked_thread());
        assert!(FailureText::of_blocked_thread("; other advice").is_of_blocked_thread());
        assert!(!FailureText::new("the handler timed out").is_of_blocked_thread());
    }
}
