//! Redis with two replicas and three sentinels: failovers, and confirmations that wait for the replicas.

use std::time::Duration;

use inbox_guarantees::redis::{GROUP, TestStream};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{BuilderExt as _, Running, Sandbox, TestDatabase as _, eventually, order};
use inbox_runtime::brokers::redis::{Redis, RedisPublisher};
use inbox_runtime::brokers::{Endpoint, PublishError, Publisher as _};
use inbox_runtime::outbox::Publish as _;
use sqlx::Sqlite;

use crate::support::{billing, until_billed};

/// Returns the servers, a stream on the first primary (`redis1`), and the settings that find the current one.
async fn start() -> (OwnServer, TestStream, Redis) {
    let servers = OwnServer::start("sentinel");
    let stream = TestStream::on(servers.url("REDIS1_URL")).await;
    let broker = Redis::new(servers.url("REDIS_SENTINELS")).sentinel("inbox");
    (servers, stream, broker)
}

fn publisher(broker: &Redis, replicas: u32) -> RedisPublisher {
    let publisher = broker.publisher().wait_for_replicas(replicas);
    publisher.confirm_timeout(Duration::from_secs(5))
}

async fn start_relay(publisher: RedisPublisher) -> (Sandbox<Sqlite>, Running) {
    let sender = Sqlite::fresh(3).await;
    let relay = sender.builder().relay(publisher).fast_polls().start().await;
    (sender, relay)
}

/// Writes an order to the outbox, and waits until it counts as sent.
async fn send(sender: &Sandbox<Sqlite>, stream: &TestStream, id: &str) {
    let mut tx = sender.pool.begin().await.unwrap();
    let publishing = tx.publish_bytes(&stream.key, order(id).payload.to_vec());
    publishing.id(id).message_type("OrderPlaced").await.unwrap();
    tx.commit().await.unwrap();
    sender
        .until_count(0, "inbox_outbox WHERE status <> 'sent'")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_failover_loses_nothing_that_all_replicas_confirmed() {
    let (servers, stream, broker) = start().await;
    let (sender, relay) = start_relay(publisher(&broker, 2)).await;
    let (live, stopped) = tokio::join!(Sqlite::fresh(3), Sqlite::fresh(3));
    let following = billing(&live, broker.stream(&stream.key, "live"))
        .start()
        .await;
    send(&sender, &stream, "m-1").await;
    until_billed(&live, "m-1").await;

    servers.run("failover", &[]);
    let primary = || servers.url("REDIS_PRIMARY").to_uppercase();
    eventually("a replica is promoted", || async { primary() != "REDIS1" }).await;
    // The old primary accepts writes for about ten more seconds, and then discards them.
    send(&sender, &stream, "m-2").await;
    send(&sender, &stream, "m-3").await;

    let promoted = Redis::new(servers.url(&format!("{}_URL", primary())));
    let late = billing(&stopped, promoted.stream(&stream.key, GROUP))
        .start()
        .await;
    for id in ["m-3", "m-2", "m-1"] {
        until_billed(&live, id).await;
        until_billed(&stopped, id).await;
    }
    tokio::join!(relay.stop(), following.stop(), late.stop());
    // The outbox still belongs to this broker.
    sender
        .builder()
        .relay(broker.publisher())
        .build()
        .await
        .unwrap();
}

/// Applies the `tests/services` command `fault` to the primary, and to the first sentinel in the list.
async fn follows_a_failover(fault: &str) {
    let ((servers, stream, broker), receiver) = (start().await, Sqlite::fresh(3).await);
    let (sender, relay) = start_relay(publisher(&broker, 1)).await;
    let running = billing(&receiver, broker.stream(&stream.key, GROUP))
        .start()
        .await;
    send(&sender, &stream, "m-1").await;
    until_billed(&receiver, "m-1").await;

    servers.run(fault, &["redis1", "sentinel1"]);
    send(&sender, &stream, "m-2").await;
    until_billed(&receiver, "m-2").await;
    tokio::join!(relay.stop(), running.stop());
    receiver.assert_stored_once("m-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_and_a_relay_leave_a_killed_primary() {
    Box::pin(follows_a_failover("crash")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_and_a_relay_leave_a_frozen_primary() {
    Box::pin(follows_a_failover("pause")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_add_no_entries_while_a_replica_is_frozen() {
    let (servers, stream, broker) = start().await;
    let publisher = publisher(&broker, 2);
    let is_published = async |id| publisher.publish(&stream.key, &order(id)).await.is_ok();
    eventually("both replicas confirm", || is_published("m-1")).await;
    let before = stream.left().await;

    servers.run("pause", &["redis3"]);
    let large = order("m-3").header("padding", "x".repeat(800_000));
    for message in [order("m-2"), order("m-2"), large] {
        let result = publisher.publish(&stream.key, &message).await;
        assert!(
            matches!(result, Err(PublishError::Failed { .. })),
            "{result:?}"
        );
    }
    assert_eq!(stream.left().await, before + 1);

    servers.run("resume", &["redis3"]);
    eventually("both confirm again", || is_published("m-2")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sentinels_and_the_primary_have_their_own_credentials() {
    let ((servers, mut stream, _), sandbox) = (start().await, Sqlite::fresh(3).await);
    stream
        .run("ACL SETUSER shop on >secret ~$key +@stream +eval +role")
        .await;
    stream.run("ACL SETUSER default off").await;
    stream.url = servers.url("SENTINEL1_URL");
    stream
        .run("ACL SETUSER finder on >other +role +sentinel|masters")
        .await;
    stream.run("ACL SETUSER default off").await;

    let endpoint =
        Endpoint::new(format!("redis://finder:other@{}", stream.server())).user("shop", "secret");
    let broker =
        Redis::from_provider(move || std::future::ready(Ok(endpoint.clone()))).sentinel("inbox");
    let running = billing(&sandbox, broker.stream(&stream.key, GROUP))
        .start()
        .await;
    let (sender, relay) = start_relay(broker.publisher()).await;
    send(&sender, &stream, "m-1").await;
    until_billed(&sandbox, "m-1").await;
    tokio::join!(relay.stop(), running.stop());
}
