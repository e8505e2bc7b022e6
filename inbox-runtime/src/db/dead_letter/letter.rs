//! A dead letter as it is written.

use inbox_core::{Envelope, PayloadHash};
use sha2::{Digest as _, Sha256};

use super::failure_text::FailureText;
use super::reason::DeadLetterReason;

/// What happens to the entry that a dead letter already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingEntry {
    /// The message failed again: the entry is open again, with the latest failure.
    Reopen,
    /// The message came again and was not tried: an open entry stays as it is. One that was replayed is open again,
    /// because the copy that it was replayed as goes now.
    Leave,
}

/// A message that was given up, as it is written to the table of dead letters.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DeadLetter<'a> {
    /// The source that delivered it.
    pub source: &'a str,
    /// The consumer that gave it up; `None` when no consumer takes it.
    pub consumer: Option<&'a str>,
    /// The handler's name, for people.
    pub handler: Option<&'a str>,
    /// The id; with the reason [`InvalidId`](DeadLetterReason::InvalidId), what was found in its place.
    pub id: Option<&'a str>,
    /// The message, whose payload and headers are kept as they are.
    pub envelope: &'a Envelope,
    /// Why.
    pub reason: DeadLetterReason,
    /// The text of the failure.
    pub text: &'a FailureText,
    /// How many failures were counted.
    pub attempts: u32,
}

impl<'a> DeadLetter<'a> {
    /// A dead letter without consumer, handler, id and attempts.
    #[must_use]
    pub const fn new(
        source: &'a str,
        envelope: &'a Envelope,
        reason: DeadLetterReason,
        text: &'a FailureText,
    ) -> Self {
        Self {
            source,
            consumer: None,
            handler: None,
            id: None,
            envelope,
            reason,
            text,
            attempts: 0,
        }
    }

    /// The key under which a second copy of the same entry reopens it instead of adding one: source, consumer,
    /// payload, and the id.
    ///
    /// Without a usable id nothing tells a copy from another message that looks the same, so every call makes a new
    /// key: an entry too many is better than a message lost.
    pub(crate) fn entry_key(&self) -> Vec<u8> {
        let mut hash = Sha256::new();
        let payload = PayloadHash::of(&self.envelope.payload);
        let (kind, id): (&[u8], &[u8]) = match self.id {
            Some(id) if self.reason != DeadLetterReason::InvalidId => (b"id", id.as_bytes()),
            _ => (b"random", &fastrand::u128(..).to_be_bytes()),
        };
        let parts: [&[u8]; 5] = [
            self.source.as_bytes(),
            self.consumer.unwrap_or_default().as_bytes(),
            kind,
            id,
            payload.as_bytes(),
        ];
        for part in parts {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        hash.finalize().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_key_tells_entries_apart() {
        let envelope = Envelope::new("body");
        let text = FailureText::new("x");
        let mut base = DeadLetter::new("orders", &envelope, DeadLetterReason::Undecodable, &text);
        base.id = Some("m-1");
        let with = |f: &dyn Fn(&mut DeadLetter<'_>)| {
            let mut letter = base.clone();
            f(&mut letter);
            letter.entry_key()
        };
        let other = Envelope::new("other");
        assert_eq!(base.entry_key(), with(&|l| l.attempts = 7));
        assert_ne!(base.entry_key(), with(&|l| l.id = Some("m-2")));
        assert_ne!(base.entry_key(), with(&|l| l.consumer = Some("billing")));
        assert_ne!(
            base.entry_key(),
            DeadLetter {
                envelope: &other,
                ..base.clone()
            }
            .entry_key()
        );
    }
}
