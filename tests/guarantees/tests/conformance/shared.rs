//! What the rigs of real brokers have in common.

use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use inbox_conformance::Setup;
use inbox_core::Publisher;
use inbox_guarantees::environment;
use inbox_guarantees::servers::OwnServer;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{BoxError, Envelope};
use tokio::task::block_in_place;

/// Up to so many messages are published one by one, in order. Of more, so many are in flight at a time.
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

    /// A RabbitMQ that has just started never confirms what is for a quorum queue without a leader.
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
                // A server that has just started listens before it has found its queues. A retry is a duplicate at worst.
                Err(error) if self.0.is_some() && time_limit.has_time_left() => {
                    tracing::info!(%error, "publishing again");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                published => return Ok(published?),
            }
        }
    }
}
