//! Kafka. Topics have one partition to preserve order, or four for cases that share a load.

use std::time::Duration;

use async_trait::async_trait;
use inbox_conformance::{Ability, Rig, Setup, suite};
use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::servers::OwnServer;
use inbox_runtime::brokers::kafka::KafkaSource;
use inbox_runtime::{BoxError, Envelope};

use super::shared::Server;

pub(crate) struct Topic {
    topic: TestTopic,
    partitions: i32,
    server: Server,
}

#[async_trait]
impl Rig for Topic {
    type Source = KafkaSource;

    // Detecting a dead member takes six seconds, and the rebalance takes more.
    const TIMEOUT: Duration = Duration::from_secs(120);

    fn lacks(ability: Ability) -> Option<&'static str> {
        match ability {
            Ability::Cut => Some(
                "clients connect to the addresses that brokers tell them, past any proxy; restarts of the broker cut them",
            ),
            Ability::ShortWindow => Some(
                "the adapter polls on while handlers run, so nothing is taken from an assignment that lives",
            ),
            _ => None,
        }
    }

    async fn fresh(setup: Setup) -> Result<Self, BoxError> {
        let server = Server::new("kafka", setup);
        let partitions = if setup == Setup::SharedLoad { 4 } else { 1 };
        let brokers = server.url("KAFKA_BROKERS");
        Ok(Self {
            topic: TestTopic::on(&brokers, partitions, &[]).await,
            partitions,
            server,
        })
    }

    fn source(&self) -> KafkaSource {
        self.topic.source()
    }

    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        let TestTopic {
            publisher, name, ..
        } = &self.topic;
        self.server.publish(publisher, name, messages).await
    }

    async fn left(&self) -> Result<u64, BoxError> {
        let ends: i64 = self.topic.ends().await.iter().sum();
        let committed: i64 = self.topic.committed().await.iter().sum();
        Ok(u64::try_from(ends - committed)?)
    }

    async fn trim(&self) -> Result<(), BoxError> {
        self.topic.trim().await;
        Ok(())
    }

    async fn remove_position(&self) -> Result<(), BoxError> {
        Ok(())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::stop)
    }

    async fn crash(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::crash)
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::again)
    }

    fn address(&self) -> String {
        let Self {
            topic, partitions, ..
        } = self;
        format!("{} {} {partitions}", topic.brokers, topic.name)
    }

    async fn attach(address: &str) -> Result<Self, BoxError> {
        let (brokers, rest) = address.split_once(' ').ok_or("no address")?;
        let (name, partitions) = rest.split_once(' ').ok_or("no partitions")?;
        let partitions = partitions.parse()?;
        Ok(Self {
            topic: TestTopic::attach(brokers, name.to_owned(), partitions),
            partitions,
            server: Server(None),
        })
    }
}

suite!(Topic);
