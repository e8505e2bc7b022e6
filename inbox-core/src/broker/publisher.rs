//! Sending messages to a broker.

use async_trait::async_trait;
use futures_util::future::join_all;

use crate::error::BoxError;
use crate::message::Envelope;

/// How many messages the provided [`Publisher::publish_all`] has unconfirmed at a time.
const IN_FLIGHT: usize = 64;

/// Publishes messages to a broker and knows when the broker has them.
#[async_trait]
pub trait Publisher: Send + Sync {
    /// Publishes `envelope` to `destination` and returns when the broker has confirmed it.
    ///
    /// # Errors
    ///
    /// [`PublishError`]: without a positive confirm the message counts as not published.
    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError>;

    /// Says without asking the broker whether it can ever take this message. By default it can.
    ///
    /// # Errors
    ///
    /// [`PublishError::Invalid`], as [`publish`](Self::publish) would answer.
    fn check(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let _ = (destination, envelope);
        Ok(())
    }

    /// Publishes `envelopes` to `destination` and answers each, in their order, as [`publish`](Self::publish) would.
    ///
    /// Each succeeds or fails by itself, and they may arrive in any order. So where order matters, a call has one message
    /// of each key. By default 64 are published at a time; an adapter whose broker takes batches sends those.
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

/// Why a message counts as not published.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The broker took it and knows no place to put it.
    #[error(
        "the broker cannot route the message to `{destination}`; create that queue or topic, start the consumer that declares it, or correct the name"
    )]
    Unroutable {
        /// Where it should have gone.
        destination: String,
    },
    /// The broker refused it, and may take it later: a queue is full, a permission is missing.
    #[error("the broker refused the message for `{destination}`: {reason}")]
    Rejected {
        /// Where it should have gone.
        destination: String,
        /// What the broker said.
        reason: String,
    },
    /// The broker will never take it: it is too large, or has a header that the protocol cannot carry.
    #[error("the message for `{destination}` cannot be published: {reason}")]
    Invalid {
        /// Where it should have gone.
        destination: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The broker could not be asked, or did not answer.
    #[error("the message for `{destination}` was not published")]
    Failed {
        /// Where it should have gone.
        destination: String,
        /// Why.
        #[source]
        source: BoxError,
    },
}

crate::debug_in_words!(PublishError);

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    struct RefusesEmpty;

    #[async_trait]
    impl Publisher for RefusesEmpty {
        async fn publish(&self, to: &str, envelope: &Envelope) -> Result<(), PublishError> {
            if envelope.payload.is_empty() {
                let destination = to.to_owned();
                return Err(PublishError::Unroutable { destination });
            }
            Ok(())
        }
    }

    #[test]
    fn each_of_many_messages_has_its_own_answer() {
        let envelopes: Vec<_> = (0..70).map(|n| Envelope::new("x".repeat(n % 3))).collect();
        let results = RefusesEmpty.publish_all("orders", &envelopes);
        let results = results.now_or_never().unwrap();
        let expected = (0..70).map(|n| n % 3 > 0);
        assert!(results.iter().map(Result::is_ok).eq(expected));
    }
}
