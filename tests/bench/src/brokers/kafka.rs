//! Kafka: a topic with a partition for each worker.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use inbox_runtime::brokers::kafka::{Kafka as Cluster, KafkaPublisher, KafkaSource};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _, StreamConsumer};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use rdkafka::{Offset, TopicPartitionList};
use sqlx::PgPool;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, block_in_place};

use super::{Broker, WORKERS, fastest, process, publish, unique, until};
use crate::Result;
use crate::preloaded::Acks;
use crate::workload::Work;

/// The timeout of requests to the broker.
const LIMIT: Duration = Duration::from_secs(10);

/// The header in which the publisher puts the id.
const ID: &str = "message-id";

/// The cluster, and a topic on it with a group of the same name.
pub(crate) struct Kafka {
    brokers: String,
    admin: AdminClient<DefaultClientContext>,
    topic: String,
}

impl Kafka {
    fn config(brokers: &str, group: &str) -> ClientConfig {
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", brokers)
            .set("group.id", group)
            .set("enable.auto.commit", "false");
        config
    }

    fn partitions(&self) -> impl Iterator<Item = i32> {
        (0..).take(WORKERS)
    }

    /// Creates a new topic with no committed offsets.
    pub(crate) async fn make_topic(&mut self, partitions: usize) -> Result<()> {
        self.topic = unique();
        let partitions = i32::try_from(partitions)?;
        let topic = NewTopic::new(&self.topic, partitions, TopicReplication::Fixed(1));
        let made = self
            .admin
            .create_topics([&topic], &AdminOptions::new())
            .await?;
        for one in made {
            one.map_err(|(topic, error)| format!("{topic}: {error}"))?;
        }
        Ok(())
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    pub(crate) fn publisher(&self) -> KafkaPublisher {
        Cluster::new(&self.brokers).publisher()
    }

    pub(crate) async fn delete_topic(&self) -> Result<()> {
        self.admin
            .delete_topics(&[&self.topic], &AdminOptions::new())
            .await?;
        Ok(())
    }

    /// Creates a consumer that reads one partition from its beginning, and commits as often as the framework does.
    fn reader(&self, partition: i32) -> Result<StreamConsumer> {
        let reader: StreamConsumer = Self::config(&self.brokers, &self.topic)
            .set("enable.auto.commit", "true")
            .set("auto.commit.interval.ms", "20")
            .set("enable.auto.offset.store", "false")
            .create()?;
        let mut from = TopicPartitionList::new();
        from.add_partition_offset(&self.topic, partition, Offset::Beginning)?;
        reader.assign(&from)?;
        Ok(reader)
    }
}

impl Broker for Kafka {
    type Source = KafkaSource;

    const VARIABLE: &str = "KAFKA_BROKERS";
    const PROXY_FLAGS: &[&str] = &["--kafka"];

    async fn connect(brokers: String) -> Result<Self> {
        Ok(Self {
            admin: Self::config(&brokers, "").create()?,
            topic: String::new(),
            brokers,
        })
    }

    async fn round_trip(&self) -> Result<Duration> {
        let group: BaseConsumer = Self::config(&self.brokers, &self.topic).create()?;
        // Fetches go to the address in the metadata.
        let metadata = block_in_place(|| group.fetch_metadata(Some(&self.topic), LIMIT))?;
        for broker in metadata.brokers() {
            let advertised = format!("{}:{}", broker.host(), broker.port());
            if advertised != self.brokers {
                return Err(format!("the broker advertises {advertised}").into());
            }
        }
        // Like a commit, this request goes to the coordinator, whose address comes from another response.
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition(&self.topic, 0);
        let request = || group.committed_offsets(partitions.clone(), LIMIT);
        fastest(async || Ok(block_in_place(request)?)).await
    }

    async fn fill(&mut self, work: &Work) -> Result<()> {
        self.make_topic(WORKERS).await?;
        let publisher = self.publisher();
        // Distribute the messages over the workers' partitions.
        let keyed = work.messages().iter().map(|message| {
            let id = message.id.clone().unwrap_or_default();
            Cow::Owned(message.clone().key(id))
        });
        publish(&publisher, &self.topic, keyed).await
    }

    fn source(&self) -> KafkaSource {
        Cluster::new(&self.brokers)
            .topic(&self.topic)
            .group(&self.topic)
    }

    async fn consume(
        &self,
        pool: &PgPool,
        acks: &Arc<Acks>,
        done: oneshot::Receiver<()>,
    ) -> Result<()> {
        let mut workers = JoinSet::new();
        let mut readers = Vec::new();
        for partition in self.partitions() {
            let reader = Arc::new(self.reader(partition)?);
            readers.push(Arc::clone(&reader));
            let (pool, acks) = (pool.clone(), Arc::clone(acks));
            workers.spawn(async move {
                loop {
                    let message = reader.recv().await?;
                    let id = id_of(&message).ok_or("a message without an id")?;
                    process(&pool, &id, message.payload().unwrap_or_default()).await?;
                    reader.store_offset_from_message(&message)?;
                    acks.one();
                }
            });
        }
        until(done, &mut workers).await?;
        workers.shutdown().await;
        // This commit is queued after the automatic ones.
        let commit = move || {
            readers
                .iter()
                .try_for_each(|reader| reader.commit(&reader.position()?, CommitMode::Sync))
        };
        tokio::task::spawn_blocking(commit).await??;
        Ok(())
    }

    async fn check_empty(&mut self) -> Result<()> {
        let group: BaseConsumer = Self::config(&self.brokers, &self.topic).create()?;
        let (topic, partitions) = (self.topic.clone(), self.partitions().collect::<Vec<_>>());
        let check = move || {
            let mut asked = TopicPartitionList::new();
            for partition in &partitions {
                asked.add_partition(&topic, *partition);
            }
            let committed = group.committed_offsets(asked, LIMIT)?;
            for partition in partitions {
                let (_, end) = group.fetch_watermarks(&topic, partition, LIMIT)?;
                let offset = committed.find_partition(&topic, partition);
                let offset = offset.map(|found| found.offset());
                if offset != Some(Offset::Offset(end)) {
                    return Err(format!(
                        "partition {partition} ends at {end}, and {offset:?} is committed"
                    )
                    .into());
                }
            }
            Result::Ok(())
        };
        tokio::task::spawn_blocking(check).await??;
        self.delete_topic().await
    }
}

fn id_of(message: &BorrowedMessage<'_>) -> Option<String> {
    let headers = message.headers()?;
    let id = headers.iter().find(|header| header.key == ID)?.value?;
    String::from_utf8(id.to_vec()).ok()
}
