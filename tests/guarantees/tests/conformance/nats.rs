//! NATS JetStream.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use inbox_conformance::{self as conformance, Ability, Case, Rig, Setup, suite};
use inbox_guarantees::nats::{CONSUMER, TestStream, nanoseconds};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::tap::{Deaf, Tap};
use inbox_runtime::brokers::nats::{ConsumerDeclaration, JetStreamSource, Nats};
use inbox_runtime::{BoxError, Envelope};
use serde_json::json;
use tokio::sync::RwLock;

use super::shared::Server;

/// The time until an unsettled message is redelivered. This tolerates a machine stall of half that time.
const ACK_WAIT: Duration = Duration::from_secs(6);
const SHORT: Duration = Duration::from_secs(2);

pub(crate) struct JetStream<const EXTENDED: bool> {
    /// Replaced with a new connection after a restart.
    stream: RwLock<TestStream>,
    url: String,
    name: String,
    ack_wait: Duration,
    server: Server,
    /// Sources connect through this proxy, so that a case can cut their connections.
    tap: Tap,
    published: Mutex<HashSet<String>>,
}

impl<const EXTENDED: bool> JetStream<EXTENDED> {
    async fn on(stream: TestStream, url: String, ack_wait: Duration, server: Server) -> Self {
        Self {
            name: stream.name.clone(),
            tap: Tap::to(stream.server(), || Deaf).await,
            stream: RwLock::new(stream),
            url,
            ack_wait,
            server,
            published: Mutex::default(),
        }
    }

    /// Adapts messages to the server, which cannot carry a blank id and deduplicates on `Nats-Msg-Id`. Copies carry
    /// their id in the lowercase header, which only the source reads.
    fn as_stored(&self, messages: &[Envelope]) -> Vec<Envelope> {
        let mut published = self.published.lock().unwrap();
        let stored = messages.iter().map(|message| {
            let mut stored = message.clone();
            match message.id.as_deref() {
                None => stored,
                Some(blank) if blank.trim().is_empty() => {
                    stored.id = None;
                    stored
                }
                Some(id) if published.insert(id.to_owned()) => stored,
                Some(id) => {
                    stored.id = None;
                    stored.header("nats-msg-id", id.to_owned())
                }
            }
        });
        stored.collect()
    }

    fn at(&self, address: SocketAddr) -> Nats {
        let (user, _) = self.url.rsplit_once('@').unwrap_or_default();
        Nats::new(format!("{user}@{address}"))
    }
}

#[async_trait]
impl<const EXTENDED: bool> Rig for JetStream<EXTENDED> {
    type Source = JetStreamSource;

    fn lacks(ability: Ability) -> Option<&'static str> {
        (ability == Ability::TrimPending).then_some("the server counts a deleted message as acked")
    }

    async fn fresh(setup: Setup) -> Result<Self, BoxError> {
        let server = Server::new("nats", setup);
        let url = server.url("NATS_URL");
        let ack_wait = match setup {
            Setup::ShortWindow => SHORT,
            _ => ACK_WAIT,
        };
        // The shortest that the server accepts.
        let stream = json!({ "duplicate_window": nanoseconds(Duration::from_millis(100)) });
        let mut consumer = json!({ "ack_wait": nanoseconds(ack_wait) });
        if setup == Setup::Ordered {
            consumer["max_ack_pending"] = 1.into();
        }
        let stream = TestStream::on(&url, stream, consumer).await;
        Ok(Self::on(stream, url, ack_wait, server).await)
    }

    fn source(&self) -> JetStreamSource {
        let source = self.at(self.tap.address()).consumer(&self.name, CONSUMER);
        let source = source.declare(ConsumerDeclaration::new().ack_wait(self.ack_wait));
        if EXTENDED {
            source
        } else {
            source.without_extension()
        }
    }

    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        let publisher = Nats::new(&self.url)
            .publisher()
            .confirm_timeout(self.server.confirm_timeout());
        let subject = format!("{}.placed", self.name);
        self.server
            .publish(&publisher, &subject, &self.as_stored(messages))
            .await
    }

    async fn left(&self) -> Result<u64, BoxError> {
        Ok(self.stream.read().await.left().await)
    }

    async fn cut(&self) -> Result<(), BoxError> {
        self.tap.cut();
        Ok(())
    }

    async fn trim(&self) -> Result<(), BoxError> {
        self.stream.read().await.trim().await;
        Ok(())
    }

    async fn remove_position(&self) -> Result<(), BoxError> {
        self.stream.read().await.delete_consumer().await;
        Ok(())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::stop)
    }

    async fn crash(&self) -> Result<(), BoxError> {
        // The server persists acks shortly after confirming them. An ack lost in the crash would cause a redelivery,
        // possibly after the case has ended.
        tokio::time::sleep(Duration::from_secs(2)).await;
        self.server.command(OwnServer::crash)
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::again)?;
        *self.stream.write().await = TestStream::attach(&self.url, self.name.clone()).await;
        Ok(())
    }

    fn address(&self) -> String {
        format!("{} {}", self.url, self.name)
    }

    async fn attach(address: &str) -> Result<Self, BoxError> {
        let (url, name) = address.split_once(' ').ok_or("no address")?;
        let stream = TestStream::attach(url, name.to_owned()).await;
        Ok(Self::on(stream, url.to_owned(), ACK_WAIT, Server(None)).await)
    }
}

suite!(JetStream<true>);

/// The only case that differs when leases are not extended.
#[test]
fn a_message_that_outlasts_an_unextended_lease_takes_effect_once() {
    conformance::test::<JetStream<false>>(Case::Window, module_path!());
}
