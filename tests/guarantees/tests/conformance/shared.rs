//! Support code for the rigs of real brokers.

use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use inbox_conformance::Setup;
use inbox_core::adapter::Publisher;
use inbox_guarantees::environment;
use inbox_guarantees::servers::OwnServer;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{BoxError, Envelope};
use tokio::task::block_in_place;

/// Up to this many messages are published one by one, in order. For more messages, this is the concurrency.
const IN_FLIGHT: usize = 64;

/// A case's own server, or the shared one.
pub(crate) struct Server(pub(crate) Option<OwnServer>);

impl Server {
    pub(crate) fn new(name: &'static str, setup: Setup) -> Self {
        Self((setup == Setup::OwnBroker).then(|| block_in_place(|| OwnServer::start(name))))
    }

    pub(crate) fn url(&self, variable: &str) -> String {
        match &self.0 {
            Some(own) => own.url(variable),
            None => environment(variable),
        }
    }

    pub(crate) fn command(&self, command: impl FnOnce(&OwnServer)) -> Result<(), BoxError> {
        let own = self.0.as_ref().ok_or("others use this server")?;
        block_in_place(|| command(own));
        Ok(())
    }

    /// Just after startup, RabbitMQ never confirms a message for a quorum queue that has no leader yet.
    pub(crate) fn confirm_timeout(&self) -> Duration {
        Duration::from_secs(if self.0.is_some() { 3 } else { 30 })
    }

    pub(crate) async fn publish(
        &self,
        publisher: &impl Publisher,
        destination: &str,
        messages: &[Envelope],
    ) -> Result<(), BoxError> {
        let in_flight = if messages.len() > IN_FLIGHT {
            IN_FLIGHT
        } else {
            1
        };
        let publishing: Vec<_> = messages
            .iter()
            .map(|message| self.publish_one(publisher, destination, message))
            .collect();
        stream::iter(publishing)
            .buffered(in_flight)
            .try_collect()
            .await
    }

    async fn publish_one(
        &self,
        publisher: &impl Publisher,
        destination: &str,
        message: &Envelope,
    ) -> Result<(), BoxError> {
        let mut time_limit = TimeLimit::new(Duration::from_secs(60));
        loop {
            match publisher.publish(destination, message).await {
                // A restarted server accepts connections before it has loaded its queues. At worst, a retry is a
                // duplicate.
                Err(error) if self.0.is_some() && time_limit.has_time_left() => {
                    tracing::info!(%error, "publishing again");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                published => return Ok(published?),
            }
        }
    }
}
