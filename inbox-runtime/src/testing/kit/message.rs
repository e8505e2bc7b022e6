//! The test kit's messages and outcomes.

use inbox_core::Envelope;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Creates a test message with the given id and a JSON payload.
///
/// If the handler has an `on` option, also set the [message type](Envelope::message_type()).
/// The id is also the [broker id](Envelope::broker_id()), for handlers that identify messages by that.
///
/// If the source reads the id from the payload or a header, pass a copy of a real message to [`Envelope::new`] instead.
///
/// # Panics
///
/// Panics if `body` cannot be serialized as JSON.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::testing::message;
/// let body = serde_json::json!({ "account": "ada", "cents": 4200 });
/// let order = message("order-1", &body).message_type("OrderPlaced");
/// ```
pub fn message(id: impl Into<String>, body: &(impl Serialize + ?Sized)) -> Envelope {
    let (id, envelope) = (id.into(), Envelope::json(body));
    envelope
        .unwrap_or_else(|error| panic!("the message cannot be serialized as JSON: {error}"))
        .broker_id(id.as_str())
        .id(id)
}

/// The result of delivering a message to a [`TestInbox`](super::TestInbox).
///
/// If several consumers handle the message, this is the worst of their outcomes. The variants are listed from best to
/// worst.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::testing::{TestInbox, TestOutcome, message};
/// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
/// let outcome = inbox.deliver(message("order-1", &-1)).await;
/// assert!(matches!(outcome, TestOutcome::DeadLetter(reason) if reason.contains("negative")));
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TestOutcome {
    /// No handler matches the message, and [its type](crate::InboxBuilder::ignore) or
    /// [every unknown type](crate::SourceConfig::ignore_unknown_types) is ignored.
    Ignored,
    /// The message was already processed, so no handler ran.
    Duplicate,
    /// The handler succeeded, and its transaction was committed.
    Processed,
    /// The message has not run yet. It is waiting for its `not_before` time, or for an earlier message with the same
    /// ordering key.
    Waiting,
    /// The handler or the source's transform failed with this error. The message is waiting for its next try.
    Failed(String),
    /// The message was dead-lettered with this error.
    DeadLetter(String),
}

/// A message that a handler published, as returned by [`TestInbox::published`](super::TestInbox::published).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::testing::TestInbox;
/// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
/// for sent in inbox.published().await {
///     println!("{}: {}", sent.destination, sent.json::<i64>());
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// The destination that the message was published to.
    pub destination: String,
    /// Whether the message was published with [`local`](crate::outbox::Publishing::local).
    pub is_local: bool,
    /// The message. You can deliver it to another test inbox.
    pub envelope: Envelope,
}

impl Published {
    /// Deserializes the payload from JSON.
    ///
    /// # Panics
    ///
    /// Panics if the payload is not valid JSON for `T`.
    #[must_use]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.envelope.payload).unwrap_or_else(|error| {
            panic!(
                "the message published to `{}` cannot be decoded: {error}",
                self.destination
            )
        })
    }
}
