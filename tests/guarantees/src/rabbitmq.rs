//! Creates and inspects queues on a real RabbitMQ server.

use std::net::SocketAddr;

use inbox_core::adapter::Publisher as _;
use inbox_runtime::Envelope;
use inbox_runtime::brokers::rabbitmq::{
    Declaration, QueueKind, RabbitMq, RabbitMqPublisher, RabbitMqSource,
};
use lapin::options::{BasicGetOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Connection, ConnectionProperties};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::environment::{environment, unique};
use crate::waiting::eventually;

/// How long the server keeps a test queue that has no consumer.
const EXPIRES_MS: i32 = 10 * 60 * 1000;

/// The queue of one test.
pub struct TestQueue {
    /// The queue name.
    pub name: String,
    url: String,
    publisher: RabbitMqPublisher,
    /// A channel to the server that bypasses the adapter.
    pub channel: lapin::Channel,
    _connection: Connection,
}

/// A snapshot of a queue's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// The number of messages that are ready for delivery.
    pub ready: u32,
    /// The number of consumers.
    pub consumers: u32,
}

impl TestQueue {
    /// Declares a queue on the shared server.
    pub async fn new(kind: QueueKind) -> Self {
        Self::on(&environment("AMQP_URL"), kind, &[]).await
    }

    /// Declares a queue with extra arguments on the server at `url`.
    pub async fn on(url: &str, kind: QueueKind, more: &[(&str, AMQPValue)]) -> Self {
        let name = unique("q");
        let queue = Self::attach(url, name).await;
        let kind = if kind == QueueKind::Quorum {
            "quorum"
        } else {
            "classic"
        };
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        arguments.insert("x-expires".into(), AMQPValue::LongInt(EXPIRES_MS));
        for (argument, value) in more {
            arguments.insert((*argument).into(), value.clone());
        }
        let options = QueueDeclareOptions {
            durable: true,
            ..QueueDeclareOptions::default()
        };
        queue
            .channel
            .queue_declare(queue.name.as_str().into(), options, arguments)
            .await
            .expect("no queue");
        queue
    }

    /// Reconnects to the queue after a server restart.
    pub async fn after_restart(self) -> Self {
        Self::attach(&self.url, self.name).await
    }

    /// Connects to an existing queue.
    pub async fn attach(url: &str, name: String) -> Self {
        let connection = Connection::connect(url, ConnectionProperties::default())
            .await
            .expect("RabbitMQ did not respond");
        Self {
            channel: connection.create_channel().await.expect("no channel"),
            publisher: RabbitMq::new(url).publisher(),
            url: url.to_owned(),
            name,
            _connection: connection,
        }
    }

    /// Returns the declaration with which a source creates an equivalent queue.
    #[must_use]
    pub fn declaration(kind: QueueKind) -> Declaration {
        Declaration::new(kind).argument("x-expires", EXPIRES_MS)
    }

    /// Returns a source for the queue.
    #[must_use]
    pub fn source(&self) -> RabbitMqSource {
        RabbitMq::new(&self.url).queue(&self.name)
    }

    /// Returns a source whose connection is named after the queue.
    #[must_use]
    pub fn named_source(&self) -> RabbitMqSource {
        RabbitMq::new(&self.url)
            .connection_name(&self.name)
            .queue(&self.name)
    }

    /// Returns a source whose user has no configure permission, and can write to the resources that match `write`.
    pub async fn restricted_source(&self, write: &str) -> RabbitMqSource {
        let user = unique("user");
        put_user(&user, "p", write).await;
        RabbitMq::new(format!("amqp://{user}:p@{}", self.server())).queue(&self.name)
    }

    /// Returns a source that connects through a proxy.
    #[must_use]
    pub fn source_through(&self, proxy: SocketAddr) -> RabbitMqSource {
        let (user, place) = self.url.rsplit_once('@').expect("no user in the url");
        let (_, vhost) = place.split_once('/').expect("no virtual host in the url");
        RabbitMq::new(format!("{user}@{proxy}/{vhost}")).queue(&self.name)
    }

    /// Returns the server's address.
    #[must_use]
    pub fn server(&self) -> SocketAddr {
        let (_, place) = self.url.rsplit_once('@').expect("no user in the url");
        let (server, _) = place.split_once('/').expect("no virtual host in the url");
        server.parse().expect("no IP address and port in the url")
    }

    /// Publishes a message and waits for the confirm.
    pub async fn publish(&self, message: Envelope) {
        self.publisher
            .publish(&self.name, &message)
            .await
            .expect("not published");
    }

    /// Publishes empty messages `m-1`, `m-2`, .. in order, without waiting for the server's disk.
    pub async fn fill(&self, messages: usize) {
        for n in 1..=messages {
            let id = BasicProperties::default().with_message_id(format!("m-{n}").into());
            let options = BasicPublishOptions::default();
            self.channel
                .basic_publish("".into(), self.name.as_str().into(), options, b"", id)
                .await
                .expect("not published");
        }
    }

    /// Returns the queue's current state.
    pub async fn seen(&self) -> Seen {
        let options = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let queue = self
            .channel
            .queue_declare(self.name.as_str().into(), options, FieldTable::default())
            .await
            .expect("the queue is gone");
        Seen {
            ready: queue.message_count(),
            consumers: queue.consumer_count(),
        }
    }

    /// Waits until the queue has this number of consumers.
    pub async fn until_consumed_by(&self, consumers: u32) {
        eventually("the consumers of the queue", || async {
            self.seen().await.consumers == consumers
        })
        .await;
    }

    /// Waits until all consumers are gone, and counts the remaining messages, including those that were requeued.
    pub async fn left(&self) -> u32 {
        self.until_consumed_by(0).await;
        self.seen().await.ready
    }

    /// Removes one message and returns its id.
    pub async fn take(&self) -> Option<String> {
        let got = self
            .channel
            .basic_get(self.name.as_str().into(), BasicGetOptions { no_ack: true })
            .await
            .expect("the queue is gone")?;
        let id = got.delivery.properties.message_id().as_ref();
        Some(id.map(ToString::to_string).unwrap_or_default())
    }
}

impl std::fmt::Debug for TestQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TestQueue").field(&self.name).finish()
    }
}

/// Closes the connections with this name through the management API.
pub async fn close_connections(name: &str) {
    // The server updates its list with a delay.
    eventually("the connection in the server's list", || async {
        !connections_of(name).await.is_empty()
    })
    .await;
    for connection in connections_of(name).await {
        let escaped = connection.replace(' ', "%20").replace('>', "%3E");
        management("DELETE", &format!("/api/connections/{escaped}"), "").await;
    }
}

/// Returns the server's names for the connections that the client named `name`.
async fn connections_of(name: &str) -> Vec<String> {
    let listing = management("GET", "/api/connections", "").await;
    let list: serde_json::Value = serde_json::from_str(&listing).expect("no list");
    list.as_array()
        .into_iter()
        .flatten()
        .filter(|connection| connection["client_properties"]["connection_name"] == name)
        .filter_map(|connection| connection["name"].as_str().map(str::to_owned))
        .collect()
}

/// Creates or updates a user who can read all queues and write to resources that match `write`.
pub async fn put_user(name: &str, password: &str, write: &str) {
    let user = serde_json::json!({"password": password, "tags": ""});
    management("PUT", &format!("/api/users/{name}"), &user.to_string()).await;
    let rights = serde_json::json!({"configure": "", "write": write, "read": ".*"});
    management(
        "PUT",
        &format!("/api/permissions/%2f/{name}"),
        &rights.to_string(),
    )
    .await;
}

/// Sends a request to the management API, and returns the response body.
pub async fn management(method: &str, path: &str, body: &str) -> String {
    let url = environment("RABBITMQ_MANAGEMENT_URL");
    let rest = url.strip_prefix("http://").expect("not http");
    let (user, host) = rest.rsplit_once('@').expect("no user");
    let mut stream = TcpStream::connect(host).await.expect("no management");
    // With HTTP/1.0, the body is not chunked and ends when the connection closes.
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: {host}\r\nAuthorization: Basic {}\r\nContent-Length: {}\r\n\r\n{body}",
        base64(user.as_bytes()),
        body.len()
    );
    stream.write_all(request.as_bytes()).await.expect("closed");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.expect("closed");
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).unwrap_or_default();
    assert!(status.starts_with('2'), "{method} {path}: {head}");
    body.to_owned()
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for group in bytes.chunks(3) {
        let mut bits = 0_usize;
        for position in 0..3 {
            bits = bits << 8 | usize::from(group.get(position).copied().unwrap_or(0));
        }
        for position in 0..4 {
            if position <= group.len() {
                text.push(char::from(DIGITS[bits >> (18 - 6 * position) & 63]));
            } else {
                text.push('=');
            }
        }
    }
    text
}
