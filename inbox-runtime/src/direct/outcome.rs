//! The results of a direct call.

use std::time::Duration;

/// The result of [`Inbox::process`](crate::Inbox::process).
///
/// Acknowledge the message unless the result is [`Retry`](Self::Retry). If several consumers handle the message, the
/// result is the last variant in this list that applies to any of them.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::Outcome;
/// # fn ack() {}
/// # fn nack(_: std::time::Duration) {}
/// # fn example(outcome: Outcome) {
/// match outcome {
///     Outcome::Retry(delay) => nack(delay),
///     _ => ack(),
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[must_use = "a message whose outcome is `Retry` must be delivered again"]
pub enum Outcome {
    /// No handler matches the message, and [its type](crate::InboxBuilder::ignore) or
    /// [every unknown type](crate::SourceConfig::ignore_unknown_types) is ignored. Nothing was written.
    Ignored,
    /// The message was processed before. Its handler did not run.
    Duplicate,
    /// The handler's transaction committed.
    Processed,
    /// The message is stored as a dead letter, which an operator can replay or has discarded.
    DeadLettered,
    /// The message is stored as a dead letter, because its type, id, tenant or creation time is missing or invalid.
    ///
    /// The text lists all of its problems, their remedies, and the names of its headers and fields.
    Unroutable(String),
    /// The message is not finished. Deliver it again after this delay.
    Retry(Duration),
}

/// The error returned if [`Inbox::process`](crate::Inbox::process) or a handler's own `process` cannot route a message.
///
/// No handler has run, and nothing was written.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Envelope, Inbox, InboxDatabase, ProcessError, ProcessRequest};
/// # async fn example<Db: InboxDatabase>(inbox: Inbox<Db>, envelope: Envelope) {
/// let result = inbox.process(ProcessRequest::new(envelope).source("no-such-source")).await;
/// assert!(matches!(result, Err(ProcessError::UnknownSource { .. })));
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProcessError {
    /// The message matches a handler with `mode = "stored"`.
    #[error(
        "the handler `{handler}` has `mode = \"stored\"`, so `process` cannot run it; deliver its messages through a \
         broker, or remove that option"
    )]
    StoredHandler {
        /// The name of the handler.
        handler: &'static str,
    },
    /// The request names a source that does not exist.
    #[error("`process` cannot use the source `{name}`; the sources that it can use are {known}")]
    UnknownSource {
        /// The name in the request.
        name: String,
        /// The names that a request can use.
        known: String,
    },
    /// The request names no source, and the inbox has none named `direct`.
    #[error(
        "the message has no source; name one with `ProcessRequest::new(envelope).source(..)`, or add \
         `.source(\"direct\", SourceConfig::without_broker())` to the builder; the sources are {known}"
    )]
    SourceRequired {
        /// The names that a request can use.
        known: String,
    },
    /// A handler's own `process` was given an inbox with which it is not registered.
    #[error(
        "the handler `{handler}` is not registered with this inbox; pass its `handler()` to the builder's `register`"
    )]
    UnregisteredHandler {
        /// The name of the handler.
        handler: &'static str,
    },
    /// A handler's own `process` was given a message from a source that is not in its `from`.
    #[error(
        "the handler `{handler}` listens to {expected}, not to `{name}`; name the message's source with \
         `ProcessRequest::new(envelope).source(..)`"
    )]
    WrongSource {
        /// The name of the handler.
        handler: &'static str,
        /// The source of the request.
        name: String,
        /// The names in the handler's `from`.
        expected: String,
    },
    /// A handler's own `process` was given a message whose type is not in its `on`.
    #[error(
        "the handler `{handler}` takes only {expected}, but the message has {}; use `Inbox::process` to choose the \
         handlers by type",
        found.as_ref().map_or_else(|| "no type".to_owned(), |name| format!("the type {name:?}"))
    )]
    WrongType {
        /// The name of the handler.
        handler: &'static str,
        /// The type of the message, if it has one.
        found: Option<String>,
        /// The types in the handler's `on`.
        expected: String,
    },
    /// A handler's own `process` was given a message that the source's transform rejects.
    #[error(
        "the message cannot be transformed: {reason}; use `Inbox::process` to dead-letter such messages"
    )]
    Untransformed {
        /// The error of the transform.
        reason: String,
    },
}
