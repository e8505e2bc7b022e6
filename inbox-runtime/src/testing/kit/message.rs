//! What a test gives to its inbox, and what it gets back.

use inbox_core::Envelope;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A message with this id, and `body` as JSON. For a handler with `on`, add `.message_type("OrderPlaced")`.
///
/// # Panics
///
/// If the body cannot be JSON.
pub fn message(id: impl Into<String>, body: &(impl Serialize + ?Sized)) -> Envelope {
    let envelope = Envelope::json(body);
    envelope
        .unwrap_or_else(|error| panic!("the message cannot be JSON: {error}"))
        .id(id)
}

/// What became of a message. If its consumers differ, it is the one that is listed last here.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Outcome {
    /// No handler takes its type, and the builder says to `ignore` it.
    Ignored,
    /// It had been processed before; no handler was called.
    Duplicate,
    /// Its handler's work is committed.
    Processed,
    /// It has not had its turn: it waits for its time (`not_before`), or behind a message of its aggregate.
    Waiting,
    /// Its handler failed with this text, and was rolled back. It waits for its next attempt.
    Failed(String),
    /// It was given up, with this text.
    DeadLetter(String),
}

/// A message that a handler has published.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// Where it goes.
    pub destination: String,
    /// The message, ready to be delivered to the next inbox.
    pub envelope: Envelope,
}

impl Published {
    /// Its payload.
    ///
    /// # Panics
    ///
    /// If that is not the JSON of a `T`.
    #[must_use]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.envelope.payload).unwrap_or_else(|error| {
            panic!(
                "what was published to `{}` cannot be decoded: {error}",
                self.destination
            )
        })
    }
}
