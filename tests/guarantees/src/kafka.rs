//! Creates and inspects topics on a real Kafka broker.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inbox_core::adapter::Publisher as _;
use inbox_runtime::Envelope;
use inbox_runtime::brokers::kafka::{Kafka, KafkaPublisher, KafkaSource};
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer as _};
use rdkafka::{Offset, TopicPartitionList};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::environment::{environment, unique};
use crate::waiting::eventually;

/// The timeout for requests to the broker.
const LIMIT: Duration = Duration::from_secs(30);

/// The topic of one test, and a consumer group of the same name.
pub struct TestTopic {
    /// The name of the topic and of the group.
    pub name: String,
    /// The addresses of the brokers.
    pub brokers: String,
    partitions: i32,
    /// The adapter's publisher.
    pub publisher: KafkaPublisher,
    // Cached, because creating and closing a client takes 100 ms and several threads.
    producer: OnceLock<FutureProducer>,
    observer: OnceLock<Arc<BaseConsumer>>,
}

impl TestTopic {
    /// Creates a topic on the shared server.
    pub async fn new(partitions: i32) -> Self {
        Self::on(&environment("KAFKA_BROKERS"), partitions, &[]).await
    }

    /// Creates a topic on `brokers` with the given settings.
    pub async fn on(brokers: &str, partitions: i32, settings: &[(&str, &str)]) -> Self {
        let new = Self::attach(brokers, unique("topic"), partitions);
        new.make(settings).await;
        new
    }

    /// Creates the topic, or recreates it after it was deleted.
    pub async fn make(&self, settings: &[(&str, &str)]) {
        let server_default = TopicReplication::Fixed(-1);
        self.make_with(server_default, settings).await;
    }

    /// Creates the topic with these replicas.
    pub async fn make_with(&self, replicas: TopicReplication<'_>, settings: &[(&str, &str)]) {
        let mut topic = NewTopic::new(&self.name, self.partitions, replicas);
        for (setting, value) in settings {
            topic = topic.set(setting, value);
        }
        let made = admin(&self.brokers)
            .create_topics([&topic], &AdminOptions::new())
            .await
            .expect("Kafka did not respond");
        for one in made {
            one.expect("no topic");
        }
    }

    /// Deletes the topic.
    pub async fn delete(&self) {
        let deleted = admin(&self.brokers)
            .delete_topics(&[&self.name], &AdminOptions::new())
            .await
            .expect("Kafka did not respond");
        for one in deleted {
            one.expect("not deleted");
        }
    }

    /// Deletes all records but the newest from partition 0.
    pub async fn trim(&self) {
        let mut starts = TopicPartitionList::new();
        let newest = Offset::Offset(self.ends().await[0] - 1);
        starts
            .add_partition_offset(&self.name, 0, newest)
            .expect("no offset");
        admin(&self.brokers)
            .delete_records(&starts, &AdminOptions::new())
            .await
            .expect("Kafka did not respond");
    }

    /// Increases the number of partitions.
    pub async fn widened(self, partitions: i32) -> Self {
        let count = usize::try_from(partitions).expect("too few");
        let made = admin(&self.brokers)
            .create_partitions(
                [&NewPartitions::new(&self.name, count)],
                &AdminOptions::new(),
            )
            .await
            .expect("Kafka did not respond");
        for one in made {
            one.expect("no partitions");
        }
        Self::attach(&self.brokers, self.name, partitions)
    }

    /// Resets the group to the beginning of each partition, as an operator would. The group must be empty.
    pub async fn set_back(&self) {
        self.set(0, "").await;
    }

    /// Commits an offset and metadata for each partition, as another program would. The group must be empty.
    pub async fn set(&self, offset: i64, metadata: &str) {
        let metadata = metadata.to_owned();
        let (brokers, name, partitions) =
            (self.brokers.clone(), self.name.clone(), self.partitions);
        let setting = move || {
            let consumer: BaseConsumer = config(&brokers)
                .set("group.id", &name)
                .create()
                .expect("no consumer");
            let mut places = TopicPartitionList::new();
            for partition in 0..partitions {
                let mut place = places.add_partition(&name, partition);
                place.set_offset(Offset::Offset(offset)).expect("no offset");
                place.set_metadata(&metadata);
            }
            consumer
                .commit(&places, CommitMode::Sync)
                .expect("not committed");
        };
        tokio::task::spawn_blocking(setting)
            .await
            .expect("no response");
    }

    /// Connects to an existing topic.
    #[must_use]
    pub fn attach(brokers: &str, name: String, partitions: i32) -> Self {
        Self {
            publisher: Kafka::new(brokers).publisher().set("linger.ms", "0"),
            producer: OnceLock::new(),
            observer: OnceLock::new(),
            brokers: brokers.to_owned(),
            name,
            partitions,
        }
    }

    /// Returns a source for the topic, with a session timeout of six seconds.
    #[must_use]
    pub fn source(&self) -> KafkaSource {
        quick(&self.brokers, &self.name, &self.name)
    }

    /// Publishes a message and waits for its delivery report. The key selects the partition.
    pub async fn publish(&self, message: Envelope) {
        self.publisher
            .publish(&self.name, &message)
            .await
            .expect("not published");
    }

    /// Publishes a record to a specific partition, bypassing the adapter.
    pub async fn publish_to(&self, partition: i32, message: &Envelope, payload: Option<&[u8]>) {
        let producer = self
            .producer
            .get_or_init(|| config(&self.brokers).create().expect("no producer"));
        self.send(producer, partition, message, payload).await;
    }

    /// Publishes messages to one partition in a Kafka transaction, and commits or aborts it.
    pub async fn publish_together(&self, partition: i32, messages: &[Envelope], is_aborted: bool) {
        let producer: FutureProducer = config(&self.brokers)
            .set("transactional.id", unique("producer"))
            .create()
            .expect("no producer");
        tokio::task::block_in_place(|| {
            producer.init_transactions(LIMIT).expect("no transactions");
            producer.begin_transaction().expect("not begun");
        });
        for message in messages {
            self.send(&producer, partition, message, Some(&message.payload))
                .await;
        }
        let ended = tokio::task::block_in_place(|| {
            if is_aborted {
                producer.abort_transaction(LIMIT)
            } else {
                producer.commit_transaction(LIMIT)
            }
        });
        ended.expect("not ended");
    }

    /// Publishes a record to partition 0 and returns the broker's error code. This bypasses the client, which can only
    /// write UTF-8 header names.
    pub async fn publish_raw(
        &self,
        key: &[u8],
        timestamp: i64,
        headers: &[(Vec<u8>, Vec<u8>)],
        payload: &[u8],
    ) -> i16 {
        let request = [
            &[0, 0, 0, 3, 0, 0, 0, 1][..], // Produce, version 3, correlation id
            &[0xff; 6],                    // no client id, no transaction, acks=all
            &30_000_i32.to_be_bytes(),     // timeout
            &[0, 0, 0, 1],                 // one topic
            &sized(self.name.as_bytes())[2..],
            &[0, 0, 0, 1, 0, 0, 0, 0], // one partition: 0
            &sized(&record_batch(key, timestamp, headers, payload)),
        ];
        self.request(&request, 22 + self.name.len()).await
    }

    /// Adds ACLs that let authenticated users only read and write the topic. The client has no API for ACLs.
    pub async fn restrict(&self) {
        let (read, write) = (3, 4);
        for operation in [read, write] {
            let request = [
                &[0, 30, 0, 1, 0, 0, 0, 1][..], // CreateAcls, version 1, correlation id
                &[0xff, 0xff, 0, 0, 0, 1, 2],   // no client id, one ACL, for a topic
                &sized(self.name.as_bytes())[2..],
                &[3], // a literal name
                &sized(b"User:*")[2..],
                &sized(b"*")[2..], // any host
                &[operation, 3],   // allow
            ];
            assert_eq!(self.request(&request, 16).await, 0, "no ACL");
        }
    }

    /// Sends a request in Kafka's protocol, and returns the error code at `position` in the response.
    async fn request(&self, request: &[&[u8]], position: usize) -> i16 {
        let mut broker = TcpStream::connect(&self.brokers).await.expect("no broker");
        broker
            .write_all(&sized(&request.concat()))
            .await
            .expect("not sent");
        let mut head = vec![0; position];
        broker.read_exact(&mut head).await.expect("no response");
        broker.read_i16().await.expect("no error code")
    }

    async fn send(
        &self,
        producer: &FutureProducer,
        partition: i32,
        message: &Envelope,
        payload: Option<&[u8]>,
    ) {
        let mut headers = rdkafka::message::OwnedHeaders::new();
        let id = message
            .id
            .as_deref()
            .map(|id| ("message-id", id.as_bytes()));
        let kind = message.message_type.as_deref();
        let kind = kind.map(|kind| ("message-type", kind.as_bytes()));
        for (key, value) in id.into_iter().chain(kind).chain(message.headers.iter()) {
            headers = headers.insert(rdkafka::message::Header {
                key,
                value: Some(value),
            });
        }
        let mut record = FutureRecord::<[u8], [u8]>::to(&self.name)
            .partition(partition)
            .headers(headers);
        record.payload = payload;
        record.key = message.key.as_deref().map(str::as_bytes);
        producer.send(record, LIMIT).await.expect("not published");
    }

    /// Returns a client that inspects the group without joining it.
    fn observer(&self) -> Arc<BaseConsumer> {
        let create = || {
            config(&self.brokers)
                .set("group.id", &self.name)
                .create()
                .expect("no consumer")
        };
        Arc::clone(self.observer.get_or_init(|| Arc::new(create())))
    }

    /// Returns the committed offset of each partition, or 0 if it has none.
    pub async fn committed(&self) -> Vec<i64> {
        let (consumer, name, partitions) = (self.observer(), self.name.clone(), self.partitions);
        let asking = move || {
            let mut places = TopicPartitionList::new();
            places.add_partition_range(&name, 0, partitions - 1);
            let places = consumer
                .committed_offsets(places, LIMIT)
                .expect("no committed offsets");
            let offsets = places
                .elements()
                .into_iter()
                .map(|place| match place.offset() {
                    Offset::Offset(offset) => offset,
                    _ => 0,
                });
            offsets.collect()
        };
        tokio::task::spawn_blocking(asking)
            .await
            .expect("no response")
    }

    /// Returns the end offset of each partition.
    pub async fn ends(&self) -> Vec<i64> {
        let (brokers, name, partitions) =
            (self.brokers.clone(), self.name.clone(), self.partitions);
        let asking = move || {
            let consumer: BaseConsumer = config(&brokers).create().expect("no consumer");
            (0..partitions)
                .map(|partition| {
                    let (_, end) = consumer
                        .fetch_watermarks(&name, partition, LIMIT)
                        .expect("no watermarks");
                    end
                })
                .collect()
        };
        tokio::task::spawn_blocking(asking)
            .await
            .expect("no response")
    }

    /// Returns the id of the node that leads the first partition.
    pub async fn leader(&self) -> usize {
        let (brokers, name) = (self.brokers.clone(), self.name.clone());
        let asking = move || {
            let consumer: BaseConsumer = config(&brokers).create().expect("no consumer");
            // A new topic takes a moment to reach every node.
            (0..300).find_map(|_| {
                std::thread::sleep(Duration::from_millis(100));
                let metadata = consumer
                    .fetch_metadata(Some(&name), LIMIT)
                    .expect("no metadata");
                let partition = metadata.topics().first()?.partitions().first()?;
                usize::try_from(partition.leader()).ok()
            })
        };
        let leader = tokio::task::spawn_blocking(asking).await;
        leader.expect("no response").expect("no leader")
    }

    /// Waits until everything is committed.
    pub async fn until_committed(&self) {
        let ends = self.ends().await;
        eventually("everything is committed", || async {
            self.committed().await == ends
        })
        .await;
    }

    /// Returns the number of group members, or `None` during a rebalance.
    pub async fn members(&self) -> Option<usize> {
        let (consumer, name) = (self.observer(), self.name.clone());
        let asking = move || {
            // This fails for a moment after the broker starts.
            let groups = consumer.fetch_group_list(Some(&name), LIMIT).ok()?;
            let group = groups.groups().iter().find(|group| group.name() == name)?;
            ["Stable", "Empty"]
                .contains(&group.state())
                .then(|| group.members().len())
        };
        tokio::task::spawn_blocking(asking)
            .await
            .expect("no response")
    }

    /// Waits until the group has `members` members and has finished rebalancing.
    pub async fn until_members(&self, members: usize) {
        eventually("the members of the group", || async {
            self.members().await == Some(members)
        })
        .await;
    }
}

/// Returns a source with a session timeout of six seconds.
#[must_use]
pub fn quick(brokers: &str, topic: &str, group: &str) -> KafkaSource {
    Kafka::new(brokers)
        .topic(topic)
        .group(group)
        .set("session.timeout.ms", "6000")
        .set("heartbeat.interval.ms", "500")
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// Encodes a batch of one record in Kafka's format 2.
fn record_batch(
    key: &[u8],
    timestamp: i64,
    headers: &[(Vec<u8>, Vec<u8>)],
    payload: &[u8],
) -> Vec<u8> {
    let varint = |n: usize| {
        let (mut zigzag, mut bytes) = (n * 2, Vec::new());
        while zigzag >= 128 {
            bytes.push(zigzag as u8 | 0x80);
            zigzag >>= 7;
        }
        bytes.push(zigzag as u8);
        bytes
    };
    let field = |bytes: &[u8]| [&varint(bytes.len()), bytes].concat();
    // No attributes, no deltas.
    let mut record = [
        vec![0; 3],
        field(key),
        field(payload),
        varint(headers.len()),
    ]
    .concat();
    for (name, value) in headers {
        record.extend([field(name), field(value)].concat());
    }
    let times = timestamp.to_be_bytes().repeat(2);
    // No attributes, no producer, one record.
    let body = [
        &[0; 6][..],
        &times,
        &[0xff; 14],
        &[0, 0, 0, 1],
        &field(&record),
    ]
    .concat();
    let crc32c = !body.iter().fold(!0, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc: u32, _| {
            (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78)
        })
    });
    let batch = [&[0xff; 4][..], &[2], &crc32c.to_be_bytes(), &body].concat();
    [vec![0; 8], sized(&batch)].concat()
}

fn admin(brokers: &str) -> AdminClient<DefaultClientContext> {
    config(brokers).create().expect("no client")
}

fn config(brokers: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers);
    // A producer would otherwise bring back a topic that its test has deleted.
    config.set("allow.auto.create.topics", "false");
    config
}

impl std::fmt::Debug for TestTopic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TestTopic").field(&self.name).finish()
    }
}
