//! Publishers and sources get past a node that has frozen without closing its connections.

use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::time::Duration;

use inbox_guarantees::proxy::FaultProxy;
use inbox_guarantees::{
    BuilderExt as _, TestDatabase as _, environment, eventually, nats, order, rabbitmq, redis,
};
use inbox_runtime::BoxError;
use inbox_runtime::adapter::{QueueDepth, Source};
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::{Endpoint, Publisher};
use serde_json::json;
use sqlx::Sqlite;
use tokio::sync::watch;

use super::support::{billing, until_billed};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Two nodes of one server: a proxy that can freeze, and the server itself.
struct Nodes {
    proxy: FaultProxy,
    urls: [String; 2],
    /// The node that a load balancer would choose.
    healthy: watch::Sender<String>,
}

impl Nodes {
    async fn of(variable: &str, server: SocketAddr) -> Self {
        let (proxy, direct) = (FaultProxy::to(server).await, environment(variable));
        let proxied = direct.replace(&server.to_string(), &proxy.address().to_string());
        Self {
            proxy,
            healthy: watch::Sender::new(proxied.clone()),
            urls: [proxied, direct],
        }
    }

    fn provider(&self) -> impl Fn() -> Ready<Result<Endpoint, BoxError>> + Send + Sync + use<> {
        let healthy = self.healthy.subscribe();
        move || ready(Ok(Endpoint::new(healthy.borrow().clone())))
    }

    async fn survives_a_freeze(
        &self,
        publisher: impl Publisher,
        destination: &str,
        source: impl Source,
    ) {
        // The first try after the freeze times out. The spare ones are for a busy machine.
        let publish = async |id: &str| {
            for _ in 0..6 {
                if publisher.publish(destination, &order(id)).await.is_ok() {
                    return;
                }
            }
            panic!("{id} was not published");
        };
        publish("before").await;
        assert!(self.proxy.connections() > 0);
        self.proxy.hold();
        self.healthy.send_replace(self.urls[1].clone());
        publish("after").await;

        let sandbox = Sqlite::fresh(3).await;
        let running = billing(&sandbox, source).start().await;
        until_billed(&sandbox, "before").await;
        until_billed(&sandbox, "after").await;
        running.stop().await;
    }
}

#[tokio::test]
async fn a_nats_publisher_moves_to_the_next_url() {
    let stream = nats::TestStream::new(json!({})).await;
    let nodes = Nodes::of("NATS_URL", stream.server()).await;
    let publisher = Nats::new(nodes.urls.join(","))
        .publisher()
        .confirm_timeout(2 * TIMEOUT);
    nodes
        .survives_a_freeze(publisher, &stream.subject(), stream.source())
        .await;
}

#[tokio::test]
async fn a_nats_backlog_is_counted_behind_a_frozen_node() {
    let stream = nats::TestStream::new(json!({})).await;
    stream.publish(order("m-1")).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (frozen, healthy) = (silent.local_addr().unwrap(), environment("NATS_URL"));
    let frozen = healthy.replace(&stream.server().to_string(), &frozen.to_string());
    let source = Nats::new(format!("{frozen},{healthy}")).consumer(&stream.name, nats::CONSUMER);
    eventually("a count arrives before the inbox gives up", || async {
        let depth = tokio::time::timeout(Duration::from_secs(5), source.queue_depth());
        matches!(depth.await, Ok(Ok(QueueDepth::Ready(1))))
    })
    .await;
}

#[tokio::test]
async fn a_rabbitmq_publisher_reconnects() {
    let queue = rabbitmq::TestQueue::new(QueueKind::Classic).await;
    let nodes = Nodes::of("AMQP_URL", queue.server()).await;
    let publisher = RabbitMq::from_provider(nodes.provider())
        .publisher()
        .confirm_timeout(TIMEOUT);
    nodes
        .survives_a_freeze(publisher, &queue.name, queue.source())
        .await;
}

#[tokio::test]
async fn rabbitmq_is_reached_behind_a_dead_and_a_frozen_node() {
    let queue = rabbitmq::TestQueue::new(QueueKind::Classic).await;
    // A real server behind a proxy would end the stalled handshake itself.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (frozen, healthy) = (silent.local_addr().unwrap(), environment("AMQP_URL"));
    let broker = RabbitMq::new(format!(
        "amqp://127.0.0.1:1,amqp://{frozen}?connection_timeout=3600000,{healthy}"
    ));
    let (publisher, message) = (broker.publisher(), order("m-1"));
    let sandbox = Sqlite::fresh(3).await;
    let (published, running) = tokio::join!(
        publisher.publish(&queue.name, &message),
        billing(&sandbox, broker.queue(&queue.name)).start()
    );
    published.unwrap();
    until_billed(&sandbox, "m-1").await;
    running.stop().await;
}

#[tokio::test]
async fn the_counts_that_rabbitmq_reports_without_a_leader_are_not_a_backlog_of_zero() {
    let queue = rabbitmq::TestQueue::new(QueueKind::Classic).await;
    let source = queue.source();
    assert!(source.queue_depth().await.is_err());
    queue.publish(order("m-1")).await;
    assert_eq!(source.queue_depth().await.unwrap(), QueueDepth::Ready(1));
}

#[tokio::test]
async fn a_redis_publisher_reconnects() {
    let stream = redis::TestStream::new().await;
    let nodes = Nodes::of("REDIS_URL", stream.server()).await;
    let publisher = Redis::from_provider(nodes.provider())
        .publisher()
        .confirm_timeout(TIMEOUT);
    nodes
        .survives_a_freeze(publisher, &stream.key, stream.source())
        .await;
}
