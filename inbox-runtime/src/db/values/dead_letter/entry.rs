//! Dead letters as they are read from the database.

use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;
use inbox_core::__internal::InvalidDocument;
use inbox_core::{Envelope, MessageId};

use super::DeadLetterReason;
use crate::db::values::row_id::DeadLetterId;

/// A dead letter without its payload and headers.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{DeadLetterEntry, Page};
/// # fn example(page: Page<DeadLetterEntry>) {
/// for entry in page.entries {
///     println!("#{} ({}): {}", entry.id, entry.reason, entry.failure);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct DeadLetterEntry {
    /// The id of the dead letter. Later entries have higher ids.
    pub id: DeadLetterId,
    /// The source that delivered the message.
    pub source: String,
    /// The consumer that dead-lettered the message, or `None` if no consumer handles it.
    pub consumer: Option<String>,
    /// Without a `consumer`: the consumers that listened to the source, to which a replay offers the message.
    pub recipients: Vec<String>,
    /// The message id. In an invalid id, U+0000 is escaped and anything beyond 4,000 bytes is truncated.
    pub message_id: Option<String>,
    /// The message's tenant, if it has one.
    pub tenant: Option<String>,
    /// The message's type.
    #[serde(rename = "type")]
    pub message_type: Option<String>,
    /// The name that the handler had when the message failed.
    pub handler: Option<String>,
    /// Why the message was dead-lettered.
    pub reason: DeadLetterReason,
    /// The error text.
    pub failure: String,
    /// The number of failed attempts.
    pub attempts: u32,
    /// The name of the rerun, if an operator asked to run the message again after it was processed. Replaying an open
    /// dead letter continues that rerun.
    pub rerun: Option<String>,
    /// The message's creation time, if its handler has `created_at` and the time is valid.
    #[serde(with = "crate::serde_time")]
    pub created_at: Option<SystemTime>,
    /// When the message first failed, by the database's clock.
    #[serde(with = "crate::serde_time")]
    pub first_failed_at: SystemTime,
    /// When the message last failed, by the database's clock.
    #[serde(with = "crate::serde_time")]
    pub last_failed_at: SystemTime,
    /// When the entry was last replayed. This is `None` while it is open, even if it failed again after a replay.
    #[serde(with = "crate::serde_time")]
    pub replayed_at: Option<SystemTime>,
    /// The operator who last replayed the entry.
    pub replayed_by: Option<String>,
    /// The number of replays.
    pub replays: u32,
    /// When the entry was discarded, which removed its payload and headers.
    #[serde(with = "crate::serde_time")]
    pub discarded_at: Option<SystemTime>,
    /// The size of the payload in bytes.
    pub payload_bytes: u64,
    /// Whether the payload, the headers and the error text were erased, which rules out a replay.
    pub is_erased: bool,
    /// The id and tenant under which the message is claimed, if they are valid.
    #[serde(skip)]
    pub(in crate::db) valid_id: Option<MessageId>,
    #[serde(skip)]
    pub(in crate::db) is_open: bool,
}

impl DeadLetterEntry {
    /// Returns `true` if the entry has not been replayed or discarded, or failed again after a replay.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns `true` if the message was dead-lettered because of its id. That says nothing about who has the id now.
    pub(crate) const fn failed_for_taken_id(&self) -> bool {
        use DeadLetterReason::{Blocked, Collision};
        matches!(self.reason, Blocked | Collision) && self.rerun.is_none()
    }
}

/// A dead letter with its payload and headers, which the `Debug` output omits.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{InvalidDocument, DeadLetterDetails};
/// # fn example(letter: DeadLetterDetails) -> Result<(), InvalidDocument> {
/// let envelope = letter.envelope()?;
/// println!("{} bytes failed with: {}", envelope.payload.len(), letter.entry.failure);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterDetails {
    /// The dead letter's metadata.
    pub entry: DeadLetterEntry,
    /// The payload, byte for byte.
    pub payload: Bytes,
    /// The headers and properties as they were saved. Use [`envelope`](Self::envelope) to read them.
    pub document: String,
    /// For a local message, the encoded id of the message whose handler published it.
    pub caused_by: Option<String>,
}

impl DeadLetterDetails {
    /// Returns the message as it was delivered.
    ///
    /// # Errors
    ///
    /// Returns an error if the saved headers cannot be parsed, because something other than this library changed them.
    pub fn envelope(&self) -> Result<Envelope, InvalidDocument> {
        Envelope::from_document(&self.document, self.payload.clone())
    }
}

impl fmt::Debug for DeadLetterDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetterDetails")
            .field("entry", &self.entry)
            .finish_non_exhaustive()
    }
}
