//! The validated id of a message.

use std::fmt;
use std::sync::Arc;

/// The maximum length of a message id, in bytes. It is the same on every database.
pub const MAX_ID_BYTES: usize = 255;

/// The id under which a message is claimed, and by which its duplicates are recognized.
///
/// An id is a string of 1 to [`MAX_ID_BYTES`] bytes. It cannot be blank or contain U+0000, which PostgreSQL cannot
/// store in text. Ids are compared byte for byte, and are never trimmed or truncated.
///
/// A handler can take a `MessageId` as an extractor.
///
/// # Examples
///
/// ```
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, tx: &mut Tx<Postgres>, id: MessageId) -> Result<(), sqlx::Error> {
///     sqlx::query("INSERT INTO charges (message_id) VALUES ($1)").bind(id.as_str()).execute(&mut *tx).await?;
///     Ok(())
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MessageId(Arc<str>);

impl MessageId {
    /// Validates `id` and creates a message id from it.
    ///
    /// # Errors
    ///
    /// Returns an error if `id` is empty, blank or longer than [`MAX_ID_BYTES`], or contains U+0000.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// assert!(MessageId::new("order-17").is_ok());
    /// assert_eq!(MessageId::new(""), Err(InvalidMessageId::Empty));
    /// ```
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

    /// Returns the id as a string slice.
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

/// The error returned when a string is not a valid message id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidMessageId {
    /// The id is empty.
    #[error("the message id is empty")]
    Empty,
    /// The id contains only whitespace.
    #[error("the message id is blank")]
    Blank,
    /// The id is too long. It is not truncated, because two different ids could then become equal.
    #[error("the message id has {bytes} bytes, at most {MAX_ID_BYTES} are allowed")]
    TooLong {
        /// The length of the id, in bytes.
        bytes: usize,
    },
    /// The id contains U+0000, which PostgreSQL cannot store in text.
    #[error("the message id contains the character U+0000")]
    Nul,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ids_are_rejected_not_repaired() {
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
