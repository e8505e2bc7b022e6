//! The view of a message that decoders and extractors get.

use std::any::Any;
use std::borrow::Cow;
use std::sync::LazyLock;

use super::outcome::DecodeError;
use super::state::StateMap;
use crate::message::{Envelope, MessageId};

/// The message being handled and its context, as passed to decoders and extractors.
///
/// See [`Message`](crate::extract::Message) and [`FromDelivery`](crate::extract::FromDelivery) for examples.
#[derive(Debug, Clone, Copy)]
pub struct Incoming<'a> {
    namespace: &'a str,
    envelope: &'a Envelope,
    id: &'a MessageId,
    consumer: &'a str,
    source: &'a str,
    attempt: u32,
    state: &'a StateMap,
}

impl<'a> Incoming<'a> {
    /// Creates the first attempt of a message, to unit test a decoder, an extractor or a dead-letter hook.
    ///
    /// The consumer and the source are both named `test`. The namespace is empty, and there is no state.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::extract::{Attempt, FromDelivery, Incoming};
    /// # use inbox_core::*;
    /// let (envelope, id) = (Envelope::new("{}"), MessageId::new("order-17")?);
    /// let incoming = Incoming::for_test(&envelope, &id);
    /// assert_eq!(Attempt::from_delivery(&incoming)?, Attempt(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn for_test(envelope: &'a Envelope, id: &'a MessageId) -> Self {
        static NO_STATE: LazyLock<StateMap> = LazyLock::new(StateMap::new);
        Self::new(envelope, id, "test", "test", 1, &NO_STATE)
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn new(
        envelope: &'a Envelope,
        id: &'a MessageId,
        consumer: &'a str,
        source: &'a str,
        attempt: u32,
        state: &'a StateMap,
    ) -> Self {
        Self {
            namespace: "",
            envelope,
            id,
            consumer,
            source,
            attempt,
            state,
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn with_namespace(mut self, namespace: &'a str) -> Self {
        self.namespace = namespace;
        self
    }

    /// Returns the inbox's namespace, which distinguishes this installation from all others.
    #[must_use]
    pub const fn namespace(&self) -> &'a str {
        self.namespace
    }

    /// Returns the message as its producer sent it, or as its source's transform has rewritten it.
    #[must_use]
    pub const fn envelope(&self) -> &'a Envelope {
        self.envelope
    }

    /// Returns the id under which the message is claimed.
    #[must_use]
    pub const fn id(&self) -> &'a MessageId {
        self.id
    }

    /// Returns the name of the consumer that is handling the message.
    #[must_use]
    pub const fn consumer(&self) -> &'a str {
        self.consumer
    }

    /// Returns the name of the source that delivered the message, as passed to the builder.
    #[must_use]
    pub const fn source(&self) -> &'a str {
        self.source
    }

    /// Returns the number of the current attempt. It starts at 1, and only counted failures increase it.
    #[must_use]
    pub const fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the value of type `T` that was passed to the builder's `state` method, if there is one.
    #[must_use]
    pub fn state<T: Any>(&self) -> Option<&'a T> {
        self.state.get()
    }

    /// Returns the bytes to decode. See [`Envelope::body`].
    ///
    /// # Errors
    ///
    /// Returns the error of [`Envelope::body`], wrapped in a [`DecodeError`].
    pub fn body(&self) -> Result<Cow<'a, [u8]>, DecodeError> {
        self.envelope.body().map_err(DecodeError::new)
    }
}
