//! Creates and inspects streams and consumers on a real NATS server.

use std::net::SocketAddr;
use std::time::Duration;

use async_nats::{Client, ConnectOptions, HeaderMap};
use inbox_core::adapter::Publisher as _;
use inbox_runtime::Envelope;
use inbox_runtime::brokers::nats::{JetStreamPublisher, JetStreamSource, Nats};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::environment::{environment, unique};
use crate::waiting::eventually;

/// How long test streams keep a message. This is less than the inbox's retention.
const MAX_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// The consumer that tests use.
pub const CONSUMER: &str = "billing";

/// The stream of one test, with one consumer.
pub struct TestStream {
    /// The stream's name, which is also the prefix of its subjects.
    pub name: String,
    /// The server's URL, with its credentials.
    pub url: String,
    publisher: JetStreamPublisher,
    client: Client,
}

/// A snapshot of a consumer's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Messages that were not delivered yet.
    pub pending: u64,
    /// Messages that were delivered and not acked.
    pub unacked: u64,
    /// Pull requests that are waiting on the server.
    pub waiting: u64,
}

impl TestStream {
    /// Creates a stream on the shared server, and a consumer with these extra settings.
    pub async fn new(consumer: Value) -> Self {
        Self::on(&environment("NATS_URL"), json!({}), consumer).await
    }

    /// Creates a stream and a consumer on the server at `url`, each with extra settings.
    pub async fn on(url: &str, stream: Value, consumer: Value) -> Self {
        let new = Self::without_consumer(url, stream).await;
        new.make_consumer(consumer).await;
        new
    }

    /// Creates a stream without a consumer.
    pub async fn without_consumer(url: &str, stream: Value) -> Self {
        let new = Self::attach(url, unique("S")).await;
        new.make(stream).await;
        new
    }

    /// Creates or recreates the stream with these extra settings.
    pub async fn make(&self, settings: Value) {
        let name = &self.name;
        let usual = json!({
            "name": name,
            "subjects": [format!("{name}.>")],
            "retention": "limits",
            "storage": "file",
            "num_replicas": 1,
            "max_age": nanoseconds(MAX_AGE),
        });
        let stream = merged(usual, &settings);
        self.ask(&format!("STREAM.CREATE.{name}"), &stream).await;
    }

    /// Deletes all messages of the stream.
    pub async fn purge(&self) {
        let verb = format!("STREAM.PURGE.{}", self.name);
        self.ask(&verb, &json!({})).await;
    }

    /// Deletes all messages but the newest. Unlike a purge, a limit does not move the consumer.
    pub async fn trim(&self) {
        let verb = format!("STREAM.INFO.{}", self.name);
        let mut config = self.ask(&verb, &json!({})).await["config"].take();
        for limit in [1, -1] {
            config["max_msgs"] = limit.into();
            self.ask(&format!("STREAM.UPDATE.{}", self.name), &config)
                .await;
        }
    }

    /// Deletes the stream and its consumer.
    pub async fn delete(&self) {
        let verb = format!("STREAM.DELETE.{}", self.name);
        self.ask(&verb, &json!({})).await;
    }

    /// Reconnects to the stream after a server restart.
    pub async fn after_restart(self) -> Self {
        Self::attach(&self.url, self.name.clone()).await
    }

    /// Connects to an existing stream.
    pub async fn attach(url: &str, name: String) -> Self {
        let (user, _) = url.rsplit_once('@').expect("no user in the url");
        let (_, user) = user.rsplit_once('/').expect("no scheme in the url");
        let (user, password) = user.split_once(':').expect("no password in the url");
        let options = ConnectOptions::with_user_and_password(user.into(), password.into());
        Self {
            client: options.connect(url).await.expect("NATS did not respond"),
            publisher: Nats::new(url).publisher(),
            url: url.to_owned(),
            name,
        }
    }

    /// Creates or edits the consumer, or the one that the settings name in `durable_name`.
    pub async fn make_consumer(&self, settings: Value) {
        let usual = json!({
            "durable_name": CONSUMER,
            "ack_policy": "explicit",
            "deliver_policy": "all",
            "replay_policy": "instant",
        });
        let config = merged(usual, &settings);
        let body = json!({ "stream_name": self.name, "config": config });
        let verb = match config["durable_name"].as_str() {
            Some(name) => format!("CONSUMER.DURABLE.CREATE.{}.{name}", self.name),
            None => format!("CONSUMER.CREATE.{}.{CONSUMER}", self.name),
        };
        self.ask(&verb, &body).await;
    }

    /// Returns a source for the consumer.
    #[must_use]
    pub fn source(&self) -> JetStreamSource {
        Nats::new(&self.url).consumer(&self.name, CONSUMER)
    }

    /// Returns a source that connects through a proxy.
    #[must_use]
    pub fn source_through(&self, proxy: SocketAddr) -> JetStreamSource {
        let (user, _) = self.url.rsplit_once('@').expect("no user in the url");
        Nats::new(format!("{user}@{proxy}")).consumer(&self.name, CONSUMER)
    }

    /// Returns the server's address.
    #[must_use]
    pub fn server(&self) -> SocketAddr {
        let (_, server) = self.url.rsplit_once('@').expect("no user in the url");
        server.parse().expect("no IP address and port in the url")
    }

    /// Returns a subject of the stream.
    #[must_use]
    pub fn subject(&self) -> String {
        format!("{}.placed", self.name)
    }

    /// Publishes a message and waits until it is stored.
    pub async fn publish(&self, message: Envelope) {
        self.publisher
            .publish(&self.subject(), &message)
            .await
            .expect("not published");
    }

    /// Publishes a message with these headers, bypassing the adapter.
    pub async fn publish_raw(&self, headers: &[(&str, &str)], body: &'static [u8]) {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, *value);
        }
        let stored = self
            .client
            .request_with_headers(self.subject(), map, body.into())
            .await
            .expect("no stream has this subject");
        let stored: Value = serde_json::from_slice(&stored.payload).expect("no JSON");
        assert!(stored["seq"].is_u64(), "not stored: {stored}");
    }

    /// Publishes a message with raw header bytes that no client would write.
    pub async fn publish_bytes(&self, headers: &[u8], body: &[u8]) {
        self.publish_bytes_to(b"placed", headers, body).await;
    }

    /// Like [`publish_bytes`](Self::publish_bytes), with raw bytes as the last token of the subject.
    pub async fn publish_bytes_to(&self, token: &[u8], headers: &[u8], body: &[u8]) {
        let (user, server) = self.url.rsplit_once('@').expect("no user in the url");
        let user = user
            .rsplit_once('/')
            .and_then(|(_, user)| user.split_once(':'));
        let (user, password) = user.expect("no password in the url");
        let mut server = TcpStream::connect(server).await.expect("no server");
        let hello = json!({"user": user, "pass": password, "headers": true, "verbose": false});
        let (size, whole) = (headers.len(), headers.len() + body.len());
        let mut sent = format!("CONNECT {hello}\r\nHPUB {}.", self.name).into_bytes();
        let sizes = format!(" {size} {whole}\r\n");
        sent.extend([token, sizes.as_bytes(), headers, body, b"\r\nPING\r\n"].concat());
        server.write_all(&sent).await.expect("not sent");
        let mut lines = BufReader::new(server).lines();
        while let Some(line) = lines.next_line().await.expect("no response") {
            assert!(!line.starts_with("-ERR"), "{line}");
            if line == "PONG" {
                return;
            }
        }
        panic!("the server has gone");
    }

    /// Returns how many records the stream has ever stored.
    pub async fn last_sequence(&self) -> u64 {
        let verb = format!("STREAM.INFO.{}", self.name);
        let stream = self.ask(&verb, &json!({})).await;
        stream["state"]["last_seq"].as_u64().unwrap_or_default()
    }

    /// Returns the consumer's current state.
    pub async fn seen(&self) -> Seen {
        // Avoids `num_pending`, which the server updates a moment after it stores a message.
        let stored = self.last_sequence().await;
        let consumer = self.consumer().await;
        let number = |value: &Value| value.as_u64().unwrap_or_default();
        let delivered = number(&consumer["delivered"]["stream_seq"]);
        Seen {
            pending: stored.saturating_sub(delivered),
            unacked: number(&consumer["num_ack_pending"]),
            waiting: number(&consumer["num_waiting"]),
        }
    }

    /// Returns the server's consumer info.
    pub async fn consumer(&self) -> Value {
        let verb = format!("CONSUMER.INFO.{}.{CONSUMER}", self.name);
        self.ask(&verb, &json!({})).await
    }

    /// Counts the messages that are pending or unacknowledged.
    pub async fn left(&self) -> u64 {
        let seen = self.seen().await;
        seen.pending + seen.unacked
    }

    /// Waits until all messages are acked. The server may record an ack shortly after confirming it.
    pub async fn until_all_acked(&self) {
        eventually("everything is acked", || async { self.left().await == 0 }).await;
    }

    /// Deletes the consumer and its state.
    pub async fn delete_consumer(&self) {
        let verb = format!("CONSUMER.DELETE.{}.{CONSUMER}", self.name);
        self.ask(&verb, &json!({})).await;
    }

    async fn ask(&self, verb: &str, body: &Value) -> Value {
        let subject = format!("$JS.API.{verb}");
        let answer = self.client.request(subject, body.to_string().into()).await;
        let answer = answer.expect("JetStream did not respond");
        let answer: Value = serde_json::from_slice(&answer.payload).expect("no JSON");
        assert!(answer.get("error").is_none(), "{verb}: {answer}");
        answer
    }
}

/// Converts a duration to JetStream's format.
#[must_use]
pub fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("centuries")
}

fn merged(mut usual: Value, more: &Value) -> Value {
    for (name, value) in more.as_object().into_iter().flatten() {
        usual[name] = value.clone();
    }
    usual
}

impl std::fmt::Debug for TestStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TestStream").field(&self.name).finish()
    }
}
