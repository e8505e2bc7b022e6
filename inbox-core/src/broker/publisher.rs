//! Sending messages to a broker.

use std::fmt;

use async_trait::async_trait;
use futures_util::future::join_all;

use crate::error::BoxError;
use crate::message::Envelope;

/// The maximum number of unconfirmed messages in the default [`Publisher::publish_all`].
const IN_FLIGHT: usize = 64;

/// A client that publishes messages to a broker and waits for its confirmations.
///
/// # Examples
///
/// ```
/// # use inbox_core::adapter::{PublishError, Publisher};
/// # use inbox_core::Envelope;
/// # async fn example(publisher: impl Publisher) -> Result<(), PublishError> {
/// let order = Envelope::new("{}").id("order-1").message_type("OrderPlaced");
/// publisher.publish("orders", &order).await?;
/// # Ok(()) }
/// ```
#[async_trait]
pub trait Publisher: Send + Sync {
    /// Publishes `envelope` to `destination` and waits until the broker confirms it.
    ///
    /// # Errors
    ///
    /// Returns an error unless the broker confirmed the message. The message then counts as not published.
    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError>;

    /// Returns a name for the broker that receives the messages. The default implementation returns `custom`.
    ///
    /// An outbox records this name, and an inbox whose relay has another one does not start until an operator accepts
    /// it. The name is logged and must stay the same across restarts, so it must not contain credentials.
    ///
    /// Name a cluster like `kafka:a:9092,b:9092`. Two such names are one broker if they are equal up to the first colon
    /// and share a node.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(publisher: impl inbox_core::adapter::Publisher) {
    /// println!("publishing to {}", publisher.broker_name());
    /// # }
    /// ```
    fn broker_name(&self) -> String {
        "custom".to_owned()
    }

    /// Returns the value of `messaging.system` in traces, such as `kafka`. The default implementation returns `custom`.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(publisher: impl inbox_core::adapter::Publisher) {
    /// println!("publishing to {}", publisher.system());
    /// # }
    /// ```
    fn system(&self) -> &'static str {
        "custom"
    }

    /// Validates the settings without connecting. Each returned problem names the value and the remedy.
    ///
    /// `build()` fails if its relay's publisher has any. The default implementation returns none.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(publisher: impl inbox_core::adapter::Publisher) {
    /// for problem in publisher.problems() {
    ///     eprintln!("configuration error: {problem}");
    /// }
    /// # }
    /// ```
    fn problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// Asks the broker whether it could lose a message that it has confirmed.
    ///
    /// A relay calls this every five poll intervals, and has an alert while there is a risk. `build()` also calls it
    /// for a new installation. The default implementation returns `None`.
    ///
    /// # Errors
    ///
    /// Returns an error if the broker cannot be reached. The alert then stays as it is.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(publisher: impl inbox_core::adapter::Publisher) -> Result<(), inbox_core::BoxError> {
    /// if let Some(risk) = publisher.risk().await? {
    ///     eprintln!("warning: {risk}");
    /// }
    /// # Ok(()) }
    /// ```
    async fn risk(&self) -> Result<Option<PublishRisk>, BoxError> {
        Ok(None)
    }

    /// Validates a message without contacting the broker. The default implementation accepts every message.
    ///
    /// # Errors
    ///
    /// Returns [`PublishError::Invalid`] if [`publish`](Self::publish) would return that error.
    fn check(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let _ = (destination, envelope);
        Ok(())
    }

    /// Publishes `envelopes` to `destination` and returns one result per envelope, in the same order.
    ///
    /// Each message succeeds or fails independently, and they may reach the broker in any order. A caller that needs
    /// ordering must therefore pass at most one message per key.
    ///
    /// The default implementation publishes 64 messages concurrently. Override it if the broker accepts batches.
    async fn publish_all(
        &self,
        destination: &str,
        envelopes: &[Envelope],
    ) -> Vec<Result<(), PublishError>> {
        let mut results = Vec::with_capacity(envelopes.len());
        for some in envelopes.chunks(IN_FLIGHT) {
            let confirms = join_all(some.iter().map(|one| self.publish(destination, one)));
            results.extend(confirms.await);
        }
        results
    }
}

/// A way in which a broker could lose confirmed messages, as returned by [`Publisher::risk`].
///
/// The text says what is wrong, and ends with the remedy.
///
/// # Examples
///
/// ```
/// # use inbox_core::adapter::PublishRisk;
/// let risk = PublishRisk::Volatile("the queue is kept only in memory; declare it as durable".to_owned());
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PublishRisk {
    /// The broker is known to lose messages in a crash. `build()` fails for a new installation, which has no consumer
    /// or relay on record. Any other gets an alert.
    Volatile(String),
    /// A replica is missing, or a check is denied. This only raises an alert.
    Degraded(String),
}

impl fmt::Display for PublishRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Volatile(text) | Self::Degraded(text)) = self;
        f.write_str(text)
    }
}

/// The error returned when a message was not published, or the broker did not confirm it.
///
/// # Examples
///
/// ```
/// # use inbox_core::adapter::{PublishError, Publisher};
/// # use inbox_core::Envelope;
/// # async fn example(publisher: impl Publisher, order: Envelope) {
/// if let Err(PublishError::Unroutable { destination, .. }) = publisher.publish("orders", &order).await {
///     println!("create the queue {destination} first");
/// }
/// # }
/// ```
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The broker received the message but has no queue or topic to route it to.
    #[error("the broker cannot route the message to `{destination}`: {reason}")]
    Unroutable {
        /// The destination of the message.
        destination: String,
        /// What is missing, and the remedy.
        reason: String,
    },
    /// The broker rejected the message but may accept it later, for example if a queue is full or a permission is
    /// missing.
    #[error("the broker rejected the message for `{destination}`: {reason}")]
    Rejected {
        /// The destination of the message.
        destination: String,
        /// The reason that the broker gave.
        reason: String,
    },
    /// The broker will never accept the message, for example because it is too large or has an unsupported header.
    #[error("the message for `{destination}` cannot be published: {reason}")]
    Invalid {
        /// The destination of the message.
        destination: String,
        /// The reason why the message is invalid.
        reason: String,
    },
    /// The broker was unreachable or did not respond.
    #[error("the message for `{destination}` was not published")]
    Failed {
        /// The destination of the message.
        destination: String,
        /// The underlying error.
        #[source]
        source: BoxError,
    },
}

crate::debug_as_display!(PublishError);

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    struct RefusesEmpty;

    #[async_trait]
    impl Publisher for RefusesEmpty {
        async fn publish(&self, to: &str, envelope: &Envelope) -> Result<(), PublishError> {
            if envelope.payload.is_empty() {
                let (destination, reason) = (to.to_owned(), "it is empty".to_owned());
                return Err(PublishError::Unroutable {
                    destination,
                    reason,
                });
            }
            Ok(())
        }
    }

    #[test]
    fn each_message_in_a_batch_has_its_own_publish_result() {
        let envelopes: Vec<_> = (0..70).map(|n| Envelope::new("x".repeat(n % 3))).collect();
        let results = RefusesEmpty.publish_all("orders", &envelopes);
        let results = results.now_or_never().unwrap();
        let expected = (0..70).map(|n| n % 3 > 0);
        assert!(results.iter().map(Result::is_ok).eq(expected));
    }
}
