//! Redis with two replicas and three sentinels: failovers, and confirmations that wait for the replicas.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_raised};
use inbox_guarantees::redis::{GROUP, TestStream};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{BuilderExt as _, Running, Sandbox, TestDatabase as _, eventually, order};
use inbox_runtime::brokers::redis::{Redis, RedisPublisher};
use inbox_runtime::brokers::{Endpoint, PublishError, Publisher as _};
use inbox_runtime::monitor::AlertKind::UnsafeSetup;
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

fn publisher(broker: &Redis) -> RedisPublisher {
    broker.publisher().confirm_timeout(Duration::from_secs(5))
}

/// Returns the stream on the server that the sentinels have promoted, once there is one.
async fn promoted(servers: &OwnServer, stream: &TestStream) -> TestStream {
    let primary = || servers.url("REDIS_PRIMARY").to_uppercase();
    eventually("a replica is promoted", || async { primary() != "REDIS1" }).await;
    TestStream {
        url: servers.url(&format!("{}_URL", primary())),
        key: stream.key.clone(),
    }
}

async fn contains(stream: &TestStream, id: &str) -> bool {
    let entries: Vec<(String, Vec<String>)> = stream.ask("XRANGE $key - +").await;
    let mut values = entries.iter().flat_map(|(_, fields)| fields);
    values.any(|value| value == id)
}

async fn start_relay(publisher: RedisPublisher) -> (Sandbox<Sqlite>, Running) {
    let sender = Sqlite::fresh(3).await;
    let relay = sender.builder().relay(publisher).fast_polls().start().await;
    (sender, relay)
}

async fn write(sender: &Sandbox<Sqlite>, stream: &TestStream, id: &str) {
    let mut tx = sender.pool.begin().await.unwrap();
    let publishing = tx.publish_bytes(&stream.key, order(id).payload.to_vec());
    publishing.id(id).message_type("OrderPlaced").await.unwrap();
    tx.commit().await.unwrap();
}

/// Writes an order to the outbox, and waits until it counts as sent.
async fn send(sender: &Sandbox<Sqlite>, stream: &TestStream, id: &str) {
    write(sender, stream, id).await;
    sender
        .until_count(0, "inbox_outbox WHERE status <> 'sent'")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_failover_loses_nothing() {
    let (servers, stream, broker) = start().await;
    let (sender, relay) = start_relay(publisher(&broker)).await;
    let (live, stopped) = tokio::join!(Sqlite::fresh(3), Sqlite::fresh(3));
    let following = billing(&live, broker.stream(&stream.key, "live"))
        .start()
        .await;
    send(&sender, &stream, "m-1").await;
    until_billed(&live, "m-1").await;

    servers.run("failover", &[]);
    let promoted = promoted(&servers, &stream).await;
    // The old primary accepts writes for about ten more seconds, and then discards them.
    send(&sender, &stream, "m-2").await;
    send(&sender, &stream, "m-3").await;

    assert!(contains(&promoted, "m-2").await, "m-2 is lost");
    let late = billing(&stopped, promoted.source()).start().await;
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

#[tokio::test(flavor = "multi_thread")]
async fn a_publisher_that_starts_during_a_planned_failover_loses_nothing() {
    let (servers, stream, broker) = start().await;
    servers.run("failover", &[]);
    // For a second or two, the sentinel that leads the failover still names the old primary.
    let has_promoted = || async {
        let info: String = stream.ask("INFO replication").await;
        !info.contains("connected_slaves:2")
    };
    eventually("a replica leaves", has_promoted).await;
    let (publisher, message) = (publisher(&broker), order("m-1"));
    let is_published = || async { publisher.publish(&stream.key, &message).await.is_ok() };
    eventually("m-1 is published", is_published).await;
    let promoted = promoted(&servers, &stream).await;
    assert!(contains(&promoted, "m-1").await, "m-1 is lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publisher_without_sentinels_outwaits_a_planned_failover() {
    let (servers, stream, _) = start().await;
    let publisher = Redis::new(&stream.url).publisher();
    publisher.publish(&stream.key, &order("m-1")).await.unwrap();
    servers.run("failover", &[]);
    promoted(&servers, &stream).await;
    let result = publisher.publish(&stream.key, &order("m-2")).await;
    assert!(
        matches!(result, Err(PublishError::Failed { .. })),
        "{result:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unplanned_failover_loses_nothing_that_only_the_primary_had() {
    let (servers, stream, broker) = start().await;
    // The primary must crash before the publisher stops waiting for the replicas.
    let patient = broker.publisher().confirm_timeout(Duration::from_mins(10));
    let (sender, relay) = start_relay(patient).await;
    send(&sender, &stream, "m-1").await;

    stream.run("ACL SETUSER default -psync -sync").await;
    stream.run("CLIENT KILL TYPE replica").await;
    write(&sender, &stream, "m-2").await;
    eventually("the primary has m-2", || contains(&stream, "m-2")).await;
    servers.run("crash", &["redis1"]);
    send(&sender, &stream, "m-3").await;
    let promoted = promoted(&servers, &stream).await;
    for id in ["m-1", "m-2", "m-3"] {
        assert!(contains(&promoted, id).await, "{id} is lost");
    }
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_continues_with_an_alert_while_a_replica_is_down() {
    let (servers, stream, broker) = start().await;
    let (sender, relay) = start_relay(publisher(&broker)).await;
    for (fault, repair) in [("pause", "resume"), ("crash", "start")] {
        send(&sender, &stream, &format!("before-{fault}")).await;
        servers.run(fault, &["redis3"]);
        send(&sender, &stream, fault).await;
        until_raised(&relay.monitor(), UnsafeSetup).await;
        let alerts = format!("{:?}", relay.monitor().health().alerts);
        assert!(alerts.contains("of 2 Redis replicas"), "{alerts}");
        servers.run(repair, &["redis3"]);
        until_cleared(&relay.monitor(), UnsafeSetup).await;
    }
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_continues_with_an_alert_while_info_or_wait_is_denied() {
    let (_servers, stream, _) = start().await;
    stream
        .run("ACL SETUSER shop on >secret ~$key +xadd +info +wait")
        .await;
    let broker = Redis::new(Endpoint::new(&stream.url).user("shop", "secret"));
    let (sender, relay) = start_relay(broker.publisher()).await;
    for command in ["info", "wait"] {
        stream.run(&format!("ACL SETUSER shop -{command}")).await;
        until_raised(&relay.monitor(), UnsafeSetup).await;
        send(&sender, &stream, command).await;
        // Such a user can also start a new installation.
        start_relay(broker.publisher()).await.1.stop().await;
        stream.run(&format!("ACL SETUSER shop +{command}")).await;
        until_cleared(&relay.monitor(), UnsafeSetup).await;
    }
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_makes_up_for_the_append_only_file() {
    let (_servers, stream, broker) = start().await;
    stream.run("CONFIG SET appendonly no").await;
    assert_eq!(broker.publisher().risk().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volatile_server_is_refused_for_a_new_installation_and_is_an_alert_for_others() {
    let (server, sender) = (OwnServer::start("redis"), Sqlite::fresh(3).await);
    let stream = TestStream::on(server.url("REDIS_URL")).await;
    stream.run("CONFIG SET appendonly no").await;
    let publisher = Redis::new(&stream.url).publisher();
    let inbox = |publisher| sender.builder().relay(publisher).fast_polls();
    // A server that cannot be asked is not known to be volatile.
    let stopped = OwnServer::start("redis");
    let unreachable = Redis::new(stopped.url("REDIS_URL")).publisher();
    stopped.run("crash", &["redis"]);
    start_relay(unreachable).await.1.stop().await;
    // A refusal must record nothing, or the restart would pass.
    for _ in 0..2 {
        let error = inbox(publisher.clone()).build().await.unwrap_err();
        assert!(error.to_string().contains("accept_data_loss"), "{error}");
    }

    let accepting = inbox(publisher.clone().accept_data_loss()).start().await;
    send(&sender, &stream, "m-1").await;
    assert!(!accepting.monitor().health().alerts.has(UnsafeSetup));
    accepting.stop().await;

    let relay = inbox(publisher).start().await;
    until_raised(&relay.monitor(), UnsafeSetup).await;
    send(&sender, &stream, "m-2").await;
    stream.run("CONFIG SET appendonly yes").await;
    until_cleared(&relay.monitor(), UnsafeSetup).await;
    relay.stop().await;
}

/// Applies the `tests/services` command `fault` to the primary, and to the first sentinel in the list.
async fn follows_a_failover(fault: &str) {
    let ((servers, stream, broker), receiver) = (start().await, Sqlite::fresh(3).await);
    let (sender, relay) = start_relay(publisher(&broker)).await;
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
    let publisher = publisher(&broker).wait_for_replicas(2);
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
