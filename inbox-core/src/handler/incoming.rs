//! The view of a message that decoders and extractors get.

use std::borrow::Cow;

use super::outcome::DecodeError;
use super::state::StateMap;
use crate::message::{ConsumerName, Envelope, MessageId};

/// The message being handled and its context, as passed to decoders and extractors.
///
/// See [`Message`](crate::Message) and [`FromDelivery`](crate::FromDelivery) for examples.
#[derive(Debug, Clone, Copy)]
pub struct Incoming<'a> {
    namespace: &'a str,
    envelope: &'a Envelope,
    id: &'a MessageId,
    consumer: &'a ConsumerName,
    source: &'a str,
    attempt: u32,
    state: &'a StateMap,
}

impl<'a> Incoming<'a> {
    /// Creates an `Incoming` from its parts, for example to unit test an extractor.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let (envelope, state) = (Envelope::new("{}"), StateMap::new());
    /// let (id, consumer) = (MessageId::new("order-17")?, ConsumerName::new("billing")?);
    /// let incoming = Incoming::new(&envelope, &id, &consumer, "orders", 1, &state);
    /// assert_eq!(Attempt::from_delivery(&incoming)?, Attempt(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub const fn new(
        envelope: &'a Envelope,
        id: &'a MessageId,
        consumer: &'a ConsumerName,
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

    /// Sets the [namespace](Self::namespace). Defaults to an empty string.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(incoming: inbox_core::Incoming<'_>) {
    /// assert_eq!(incoming.with_namespace("shop").namespace(), "shop");
    /// # }
    /// ```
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
    pub const fn consumer(&self) -> &'a ConsumerName {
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

    /// Returns the values that were passed to the builder's `state` method.
    #[must_use]
    pub const fn state(&self) -> &'a StateMap {
        self.state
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
