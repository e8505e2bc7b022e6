//! The example's interface to a broker.

use async_trait::async_trait;
use inbox_runtime::InboxBuilder;
use inbox_runtime::adapter::Source;
use sqlx::Postgres;

/// The names of the example's queues, topics or subjects, which are also the names of its sources.
pub(crate) const ORDERS: &str = "inbox-example.orders";
pub(crate) const CHARGES: &str = "inbox-example.charges";

/// The name of the stream's consumer or the consumer group.
pub(super) const CONSUMER: &str = "billing";

pub(super) type Builder = InboxBuilder<Postgres>;

#[async_trait(?Send)]
pub(crate) trait Broker {
    /// Adds these queues, topics or streams as sources, and creates any that are missing.
    async fn sources(&self, inbox: Builder, names: &[&str]) -> Result<Builder, String>;

    /// Adds a relay that publishes the outbox to this broker.
    fn relay(&self, inbox: Builder) -> Result<Builder, String>;

    /// Returns the publisher's destination for a queue.
    async fn destination(&self, name: &str) -> Result<String, String> {
        Ok(name.to_owned())
    }

    /// Runs the sources' server, if they need one, and returns when the inbox should stop.
    async fn serve(&self) {
        inbox_runtime::shutdown_signal().await;
    }
}

/// Fails immediately for an invalid address, instead of retrying it.
pub(super) fn works(source: &impl Source, variable: &str) -> Result<(), String> {
    match source.problems().first() {
        Some(problem) => Err(format!("{variable}: {problem}")),
        None => Ok(()),
    }
}
