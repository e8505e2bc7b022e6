//! What the example needs of a broker.

use async_trait::async_trait;
use inbox_runtime::{InboxBuilder, Publisher, Source};
use sqlx::Postgres;

/// The queue, the topic, or the subject of this example.
pub(crate) const ORDERS: &str = "inbox-example.orders";

/// The consumer of the stream, or the group of the topic.
pub(super) const CONSUMER: &str = "billing";

pub(super) type Builder = InboxBuilder<Postgres>;

#[async_trait(?Send)]
pub(crate) trait Broker {
    /// Consumes the orders, from a queue, topic or stream that is made where there is none.
    async fn source(&self, inbox: Builder) -> Result<Builder, String>;

    /// What sends the orders, and its destination.
    async fn publisher(&self) -> Result<(Box<dyn Publisher>, String), String>;
}

/// An address that can never work is not tried again and again.
pub(super) fn works(source: &impl Source, variable: &str) -> Result<(), String> {
    match source.problems().first() {
        Some(problem) => Err(format!("{variable}: {problem}")),
        None => Ok(()),
    }
}
