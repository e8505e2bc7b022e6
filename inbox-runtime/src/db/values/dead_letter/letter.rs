//! Dead letters as they are written to the database.

use std::time::SystemTime;

use inbox_core::__internal::StoredId;
use sha2::{Digest as _, Sha256};

use super::reason::DeadLetterReason;
use crate::db::values::content::Content;
use crate::db::values::failure_text::FailureText;
use crate::db::values::unidentified::Unidentified;

/// How to update the entry if a message is already a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingEntry {
    /// The message failed again, so the entry is reopened with the latest failure.
    Reopen,
    /// The message was redelivered and not tried, so an open entry stays unchanged. A replayed entry is reopened,
    /// because its replayed copy is now being removed.
    Leave,
}

/// A message to write to the dead letters table.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DeadLetter<'a> {
    /// The source that delivered it.
    pub source: &'a str,
    /// The consumer that dead-lettered it, or `None` if no consumer handles it.
    pub consumer: Option<&'a str>,
    /// Without a consumer: the consumers that a replay offers the message to, separated by spaces.
    pub recipients: Option<&'a str>,
    /// The row in which the message has waited without an id.
    pub(crate) waited_in: Option<&'a Unidentified>,
    /// The handler's name, for display only.
    pub handler: Option<&'a str>,
    /// The message id, or the invalid value if the reason is [`InvalidId`](DeadLetterReason::InvalidId).
    pub id: Option<StoredId<'a>>,
    /// The message's tenant. It is known even if the message has no valid id.
    pub tenant: Option<&'a str>,
    /// The creation time under which the message is claimed.
    pub created_at: Option<SystemTime>,
    /// The message. Its payload and headers are stored unchanged.
    pub content: Content<'a>,
    /// The reason for dead-lettering it.
    pub reason: DeadLetterReason,
    /// The error text.
    pub text: &'a FailureText,
    /// The number of failed attempts.
    pub attempts: u32,
    /// The name of the rerun that failed, if the message was already processed.
    pub rerun: Option<&'a str>,
}

impl<'a> DeadLetter<'a> {
    /// Creates a dead letter with no consumer, handler, id or attempts.
    #[must_use]
    pub fn new(
        source: &'a str,
        content: impl Into<Content<'a>>,
        reason: DeadLetterReason,
        text: &'a FailureText,
    ) -> Self {
        Self {
            source,
            consumer: None,
            recipients: None,
            waited_in: None,
            handler: None,
            id: None,
            tenant: None,
            created_at: None,
            content: content.into(),
            reason,
            text,
            attempts: 0,
            rerun: None,
        }
    }

    fn valid_id(&self) -> Option<StoredId<'a>> {
        use DeadLetterReason::{InvalidId, InvalidTenant};
        self.id
            .filter(|_| !matches!(self.reason, InvalidId | InvalidTenant))
    }

    /// Returns the consumer and the id, if the message has both.
    pub(crate) fn key(&self) -> Option<(&'a str, StoredId<'a>)> {
        self.consumer.zip(self.valid_id())
    }

    /// Hashes the consumer or recipients, the id, the type and the payload, so that a second copy reopens the entry.
    ///
    /// The source counts only without a consumer or a valid id, because its rules may then still decide them.
    ///
    /// Without a valid id, a copy cannot be told from another message with the same content. Every call then returns a
    /// new key, because a duplicate entry is better than a lost message.
    pub(crate) fn entry_key(&self) -> Vec<u8> {
        let (kind, id): (&[u8], &[u8]) = match self.valid_id().map(StoredId::encoded) {
            // A copy with a corrected header must not take over this entry.
            Some(id) if self.reason == DeadLetterReason::InvalidCreatedAt => {
                (b"untimed", id.as_bytes())
            }
            Some(id) => (b"id", id.as_bytes()),
            // The rows of one message share an entry.
            _ if let Some(row) = self.waited_in => {
                (row.origin.name().as_bytes(), &row.origin.id().to_be_bytes())
            }
            _ => (b"random", &fastrand::u128(..).to_be_bytes()),
        };
        let source = self.key().map_or(self.source, |_| "");
        let owner = self.consumer.or(self.recipients).unwrap_or_default();
        hash(
            [source.as_bytes(), owner.as_bytes(), kind, id],
            self.content,
        )
    }
}

/// Returns the [entry key](DeadLetter::entry_key) of a message that has a consumer, a valid id and a valid time.
pub(in crate::db) fn entry_key_of(
    consumer: &str,
    id: StoredId<'_>,
    content: Content<'_>,
) -> Vec<u8> {
    hash(
        [b"", consumer.as_bytes(), b"id", id.encoded().as_bytes()],
        content,
    )
}

fn hash(identity: [&[u8]; 4], content: Content<'_>) -> Vec<u8> {
    let message_type = content.message_type().unwrap_or_default();
    let content = [message_type.as_bytes(), &content.original.payload];
    let mut hash = Sha256::new();
    for part in identity.into_iter().chain(content) {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.finalize().to_vec()
}

#[cfg(test)]
mod tests {
    use inbox_core::Envelope;

    use super::*;

    #[test]
    fn the_entry_key_tells_entries_apart() {
        let envelope = Envelope::new("body");
        let text = FailureText::new("x");
        let mut base = DeadLetter::new("orders", &envelope, DeadLetterReason::Undecodable, &text);
        base.id = Some(StoredId::from_encoded("m-1"));
        let with = |f: &dyn Fn(&mut DeadLetter<'_>)| {
            let mut letter = base.clone();
            f(&mut letter);
            letter.entry_key()
        };
        let other = Envelope::new("other");
        assert_eq!(base.entry_key(), with(&|l| l.attempts = 7));
        assert_ne!(
            base.entry_key(),
            with(&|l| l.id = Some(StoredId::from_encoded("m-2")))
        );
        assert_ne!(base.entry_key(), with(&|l| l.consumer = Some("billing")));
        let renamed = |l: &mut DeadLetter<'_>| (l.consumer, l.source) = (Some("billing"), "sales");
        assert_eq!(with(&|l| l.consumer = Some("billing")), with(&renamed));
        assert_ne!(base.entry_key(), with(&|l| l.source = "sales"));
        assert_ne!(
            base.entry_key(),
            DeadLetter {
                content: Content::from(&other),
                ..base.clone()
            }
            .entry_key()
        );
    }
}
