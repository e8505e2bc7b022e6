//! What the example needs of a broker.

use async_trait::async_trait;
use inbox_runtime::InboxBuilder;
use inbox_runtime::adapter::Source;
use sqlx::Postgres;

/// The queues, topics or subjects of this example. They are the names of its sources too.
pub(crate) const ORDERS: &str = "inbox-example.orders";
pub(crate) const CHARGES: &str = "inbox-example.charges";

/// The consumer of a stream, or the group of a topic.
pub(super) const CONSUMER: &str = "billing";

pub(super) type Builder = InboxBuilder<Postgres>;

#[async_trait(?Send)]
pub(crate) trait Broker {
    /// Consumes these queues, topics or streams, and makes those that are missing.
    async fn sources(&self, inbox: Builder, names: &[&str]) -> Result<Builder, String>;

    /// Sends the outbox to this broker.
    fn relay(&self, inbox: Builder) -> Result<Builder, String>;

    /// What its publisher calls a queue.
    async fn destination(&self, name: &str) -> Result<String, String> {
        Ok(name.to_owned())
    }
}

/// An address that can never work is not tried again and again.
pub(super) fn works(source: &impl Source, variable: &str) -> Result<(), String> {
    match source.problems().first() {
        Some(problem) => Err(format!("{variable}: {problem}")),
        None => Ok(()),
    }
}
