//! Sending messages to a broker.

use async_trait::async_trait;

use crate::error::BoxError;
use crate::message::Envelope;

/// Publishes messages to a broker and knows when the broker has them.
#[async_trait]
pub trait Publisher: Send + Sync {
    /// Publishes `envelope` to `destination` and returns when the broker has confirmed it.
    ///
    /// # Errors
    ///
    /// [`PublishError`]: without a positive confirm the message counts as not published.
    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError>;
}

/// Why a message counts as not published.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The broker took it and knows no place to put it.
    #[error("the broker cannot route the message to `{destination}`")]
    Unroutable {
        /// Where it should have gone.
        destination: String,
    },
    /// The broker refused it.
    #[error("the broker refused the message for `{destination}`")]
    Refused {
        /// Where it should have gone.
        destination: String,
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
