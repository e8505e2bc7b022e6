//! The validated id of a message.

use std::fmt;
use std::sync::Arc;

/// The longest message id, in bytes; the same on every database.
pub const MAX_ID_BYTES: usize = 255;

/// The id under which a message is claimed: what its producer called it, byte for byte.
///
/// Text of 1 to [`MAX_ID_BYTES`] bytes, not blank, without U+0000 (PostgreSQL text cannot hold it). Never
/// trimmed, never cut, compared as bytes. As a handler parameter it gives the handler a copy.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MessageId(Arc<str>);

impl MessageId {
    /// Checks an id and keeps it.
    ///
    /// # Errors
    ///
    /// [`InvalidMessageId`] says why it cannot be used.
    pub fn new(id: &str) -> Result<Self, InvalidMessageId> {
        if id.is_empty() {
            Err(InvalidMessageId::Empty)
        } else if id.chars().all(char::is_whitespace) {
            Err(InvalidMessageId::Blank)
        } else if id.len() > MAX_ID_BYTES {
            Err(InvalidMessageId::TooLong { bytes: id.len() })
        } else if id.contains('\0') {
            Err(InvalidMessageId::Nul)
        } else {
            Ok(Self(id.into()))
        }
    }

    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl AsRef<str> for MessageId {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

/// Why a text cannot be a message id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidMessageId {
    /// It has no characters.
    #[error("the message id is empty")]
    Empty,
    /// It has only white space.
    #[error("the message id is blank")]
    Blank,
    /// It does not fit; it is refused, not cut, because two ids cut alike would be one.
    #[error("the message id has {bytes} bytes, at most {MAX_ID_BYTES} are allowed")]
    TooLong {
        /// Its length.
        bytes: usize,
    },
    /// It contains U+0000, which PostgreSQL cannot store in text.
    #[error("the message id contains the character U+0000")]
    Nul,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_refused_not_repaired() {
        assert_eq!(MessageId::new(""), Err(InvalidMessageId::Empty));
        assert_eq!(MessageId::new("   "), Err(InvalidMessageId::Blank));
        assert_eq!(MessageId::new("a\0b"), Err(InvalidMessageId::Nul));
        assert_eq!(
            MessageId::new(&"a".repeat(256)),
            Err(InvalidMessageId::TooLong { bytes: 256 })
        );
        assert_eq!(
            MessageId::new(" a ").map(|id| id.as_str().to_owned()),
            Ok(" a ".to_owned())
        );
        assert!(MessageId::new(&"a".repeat(MAX_ID_BYTES)).is_ok());
    }
}
