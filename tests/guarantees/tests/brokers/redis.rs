//! Redis Streams: pending entries, leases, lost groups, and the server's settings.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use inbox_guarantees::alerts::{AlertsExt as _, until_listed};
use inbox_guarantees::redis::{GROUP, TestStream};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::tap::{Deaf, From, Listener, Tap};
use inbox_guarantees::{BuilderExt as _, EventLog, Running, TestDatabase, eventually, order};
use inbox_runtime::adapter::{Assignment, Delivery, Disposition, QueueDepth, Source};
use inbox_runtime::brokers::redis::{Redis, RedisSource};
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::testing::TimeLimit;
use redis::streams::StreamInfoConsumersReply;
use sqlx::Sqlite;

use super::support::{billing, until_billed, until_reported};

const SHORT: Duration = Duration::from_secs(1);

/// A lease that outlasts every test.
const LONG: Duration = Duration::from_secs(3600);

async fn open(source: RedisSource, prefetch: usize) -> Assignment {
    let prefetch = NonZeroUsize::new(prefetch).unwrap();
    source.open(prefetch).await.unwrap()
}

async fn expect(assignment: &mut Assignment, id: &str) -> Delivery {
    let next = TimeLimit::new(Duration::from_secs(60)).wait_for(assignment.deliveries.next());
    let delivery = next.await.expect(id).unwrap().unwrap();
    assert_eq!(delivery.envelope.id.as_deref(), Some(id));
    delivery
}

async fn until_empty(stream: &TestStream) {
    eventually("all is acked", || async { stream.left().await == 0 }).await;
}

/// The traffic that passed a tap, in both directions.
#[derive(Clone, Default)]
struct Wire(Arc<Mutex<String>>);

impl Listener for Wire {
    fn hear(&mut self, _from: From, bytes: &[u8]) {
        *self.0.lock().unwrap() += &String::from_utf8_lossy(bytes);
    }
}

impl Wire {
    async fn to(stream: &TestStream) -> (Self, Tap) {
        let wire = Self::default();
        (
            wire.clone(),
            Tap::to(stream.server(), move || wire.clone()).await,
        )
    }

    fn count(&self, text: &str) -> usize {
        self.0.lock().unwrap().matches(text).count()
    }

    async fn until(&self, count: usize, text: &str) {
        eventually(text, || async { self.count(text) >= count }).await;
    }
}

#[tokio::test]
async fn trimmed_pending_entries_are_reported_and_the_others_are_processed() {
    for (owner, lease) in [("me", LONG), ("dead", SHORT)] {
        let (stream, sandbox) = (TestStream::new().await, Sqlite::fresh(3).await);
        stream.publish(&["m-1", "m-2", "m-3", "m-4", "m-5"]).await;
        stream
            .run(&format!("XREADGROUP GROUP $group {owner} STREAMS $key >"))
            .await;
        stream.run("XTRIM $key MAXLEN 3").await;

        let running = billing(&sandbox, stream.source().lease(lease))
            .start()
            .await;
        until_empty(&stream).await;
        running.stop().await;
        sandbox
            .assert_stored_exactly(["m-3", "m-4", "m-5"].map(String::from))
            .await;
        assert!(sandbox.dead_letters().await.is_empty());
        let alerts = until_listed(&sandbox, 1, AlertKind::MessagesMissed).await;
        assert!(alerts.text().contains("were pending"), "{alerts:?}");
    }
}

#[tokio::test]
async fn an_entry_that_is_trimmed_in_flight_is_a_loss_only_if_it_is_never_acked() {
    let stream = TestStream::new().await;
    stream.publish(&["m-1"]).await;
    let (wire, tap) = Wire::to(&stream).await;
    let source = stream.source_at(tap.address()).lease(SHORT);
    let mut assignment = open(source.clone(), 2).await;
    let last_copy = expect(&mut assignment, "m-1").await;
    let entry = stream.pending().await.remove(0).id;
    stream.run("XTRIM $key MAXLEN 0").await;
    // Both the renewals and the scans for expired leases name the entry.
    let meanwhile = wire.until(wire.count(&entry) + 10, &entry);
    tokio::select! {
        () = meanwhile => {}
        next = assignment.deliveries.next() => panic!("{next:?}"),
        gaps = source.skipped() => panic!("{gaps:?}"),
    }
    assert!(!assignment.settle.is_revoked(&last_copy.token));
    drop(assignment);
    eventually("the gap", || async {
        source.gap().await.unwrap().is_some()
    })
    .await;
}

#[tokio::test]
async fn a_lost_stream_or_group_is_recreated_and_nothing_is_skipped() {
    let (stream, sandbox) = (TestStream::new().await, Sqlite::fresh(3).await);
    let running = billing(&sandbox, stream.source()).start().await;
    stream.publish(&["m-1"]).await;
    until_billed(&sandbox, "m-1").await;
    for (id, loss) in [
        ("m-2", "'XGROUP','DESTROY','$key','$group'"),
        ("m-3", "'DEL','$key'"),
    ] {
        // One script, so that the entry exists before the new group does.
        let payload = String::from_utf8(order(id).payload.to_vec()).unwrap();
        let add = format!("'XADD','$key','*','message-id','{id}','payload','{payload}'");
        stream
            .run(&format!("EVAL redis.call({loss});redis.call({add}) 1 $key"))
            .await;
        until_billed(&sandbox, id).await;
    }
    until_empty(&stream).await;
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 3);
}

#[tokio::test]
async fn creating_a_stream_is_retried_with_backoff() {
    let (stream, sandbox) = (TestStream::new().await, Sqlite::fresh(3).await);
    let (wire, tap) = Wire::to(&stream).await;
    let running = billing(&sandbox, stream.source_at(tap.address()))
        .start()
        .await;
    let monitor = running.monitor();
    let since = Instant::now();
    stream.run("SET $key text").await;
    until_reported(&monitor, &[&stream.key, "WRONGTYPE"]).await;
    wire.until(6, "WRONGTYPE").await;
    // A slow machine can only increase this time.
    assert!(since.elapsed() > Duration::from_millis(300));
    stream.run("DEL $key").await;
    eventually("the stream exists", || stream.ask::<bool>("EXISTS $key")).await;
    stream.publish(&["m-1"]).await;
    until_billed(&sandbox, "m-1").await;
    running.stop().await;
}

#[tokio::test]
async fn a_blocking_read_does_not_delay_acks_and_an_idle_stream_is_not_an_error() {
    const READ: &str = "\nBLOCK\r";
    // The response to the wait, which the result of the check for a gap follows.
    const NOTHING_CAME: &str = "*-1\r\n*3\r";
    let stream = TestStream::new().await;
    let (wire, tap) = Wire::to(&stream).await;
    stream.publish(&["m-1", "m-2"]).await;
    let mut assignment = open(stream.source_at(tap.address()), 3).await;
    let taken = [
        expect(&mut assignment, "m-1").await,
        expect(&mut assignment, "m-2").await,
    ];
    let settle = Arc::clone(&assignment.settle);
    wire.0.lock().unwrap().clear();
    let meanwhile = async {
        // Two tries, because a read may happen to end during one.
        let mut has_passed = false;
        for delivery in taken {
            let ended = wire.count(NOTHING_CAME);
            wire.until(ended + 1, READ).await;
            assert!(
                settle
                    .settle(vec![(delivery.token, Disposition::Ack)])
                    .await[0]
                    .is_ok()
            );
            has_passed |= wire.count(NOTHING_CAME) == ended;
        }
        assert!(has_passed, "each ack waited for the end of a read");
        assert_eq!(stream.left().await, 0);
        wire.until(1, NOTHING_CAME).await;
        stream.publish(&["m-3"]).await;
    };
    tokio::join!(expect(&mut assignment, "m-3"), meanwhile);
}

#[tokio::test]
async fn own_pending_entries_come_first_even_if_a_live_consumer_has_the_same_name() {
    let stream = TestStream::new().await;
    stream.publish(&["m-1", "m-2", "m-3"]).await;
    let mut namesake = open(stream.source().lease(LONG), 2).await;
    let first = expect(&mut namesake, "m-1").await;
    let mut assignment = open(stream.source().lease(LONG), 1).await;
    for (id, earlier) in [("m-1", 1), ("m-2", 1), ("m-3", 0)] {
        let delivery = expect(&mut assignment, id).await;
        assert_eq!(delivery.earlier_deliveries, Some(earlier));
        assignment
            .settle
            .settle(vec![(delivery.token, Disposition::Ack)])
            .await;
    }
    assert!(
        namesake
            .settle
            .settle(vec![(first.token, Disposition::Ack)])
            .await[0]
            .is_ok()
    );
    assert_eq!(stream.left().await, 0);
}

#[tokio::test]
async fn an_in_flight_entry_is_not_redelivered_when_its_lease_expires() {
    let stream = TestStream::new().await;
    stream.publish(&["m-1"]).await;
    let mut assignment = open(stream.source().lease(LONG), 3).await;
    expect(&mut assignment, "m-1").await;
    // In one script, so that the assignment's open read does not get the entry.
    let add = "'XADD','$key','*','message-id','m-2'";
    let read = "'XREADGROUP','GROUP','$group','dead','STREAMS','$key','>'";
    stream
        .run(&format!("EVAL redis.call({add});redis.call({read}) 1 $key"))
        .await;
    for entry in stream.pending().await {
        stream
            .run(&format!(
                "XCLAIM $key $group {} 0 {} TIME 1",
                entry.consumer, entry.id
            ))
            .await;
    }
    expect(&mut assignment, "m-2").await;
}

#[tokio::test]
async fn renewals_and_nacks_do_not_take_entries_claimed_by_another_consumer() {
    let stream = TestStream::new().await;
    let (wire, tap) = Wire::to(&stream).await;
    stream.publish(&["m-1"]).await;
    let mut assignment = open(stream.source_at(tap.address()).lease(SHORT), 1).await;
    let delivery = expect(&mut assignment, "m-1").await;
    let entry = stream.pending().await.remove(0).id;
    stream
        .run(&format!("XCLAIM $key $group other 0 {entry}"))
        .await;
    wire.until(wire.count(&entry) + 1, &entry).await;
    let nack = (delivery.token, Disposition::Nack { delay: None });
    assignment.settle.settle(vec![nack]).await;
    assert_eq!(stream.pending().await[0].consumer, "other");
}

#[tokio::test]
async fn entries_still_buffered_at_a_stop_are_redelivered_before_their_lease_expires() {
    let stream = TestStream::new().await;
    stream.publish(&["m-1", "m-2"]).await;
    let mut leaving = open(stream.source().lease(LONG), 2).await;
    expect(&mut leaving, "m-1").await;
    leaving.deliveries.stop().await;
    stream.publish(&["m-3"]).await;
    let mut other = open(stream.source().lease(LONG).consumer_name("other"), 2).await;
    expect(&mut other, "m-2").await;
}

#[tokio::test]
async fn idle_consumers_are_deleted_unless_something_is_pending_for_them() {
    let stream = TestStream::new().await;
    stream.publish(&["m-1"]).await;
    stream
        .run("XREADGROUP GROUP $group crashed STREAMS $key >")
        .await;
    stream
        .run("XGROUP CREATECONSUMER $key $group retired")
        .await;
    let consumers = async || {
        let info: StreamInfoConsumersReply = stream.ask("XINFO CONSUMERS $key $group").await;
        info.consumers
    };
    eventually("both are idle", || async {
        consumers()
            .await
            .iter()
            .all(|one| one.idle as u128 > SHORT.as_millis())
    })
    .await;
    open(stream.source().lease(SHORT), 1).await;
    let names = consumers().await.into_iter().map(|one| one.name);
    assert_eq!(Vec::from_iter(names), ["crashed"]);
}

#[tokio::test]
async fn each_message_of_a_batch_gets_its_own_result() {
    let stream = TestStream::new().await;
    let batch = [order("m-1"), order("m-2")];
    let confirmed = async |url: &str| {
        let publisher = Redis::new(url).publisher();
        let answers = publisher.publish_all(&stream.key, &batch).await;
        Vec::from_iter(answers.iter().map(Result::is_ok))
    };
    assert_eq!(confirmed(&stream.url).await, [true; 2]);
    assert_eq!(stream.left().await, 2);
    stream.run("SET $key text").await;
    assert_eq!(confirmed(&stream.url).await, [false; 2]);
    assert_eq!(confirmed("redis://127.0.0.1:1").await, [false; 2]);
}

#[tokio::test]
async fn a_missing_stream_is_unroutable_until_a_source_creates_it() {
    let (stream, sandbox) = (TestStream::new().await, Sqlite::fresh(3).await);
    stream.run("DEL $key").await;
    let publisher = Redis::new(&stream.url).publisher();
    // The second one is large enough to get a connection of its own.
    let batch = [
        order("m-1"),
        order("m-2").header("padding", "x".repeat(800_000)),
    ];
    for result in publisher.publish_all(&stream.key, &batch).await {
        assert!(
            matches!(result, Err(PublishError::Unroutable { .. })),
            "{result:?}"
        );
    }
    let exists = || stream.ask::<bool>("EXISTS $key");
    assert!(!exists().await);

    let running = billing(&sandbox, stream.source()).start().await;
    eventually("the stream exists", exists).await;
    for result in publisher.publish_all(&stream.key, &batch).await {
        result.unwrap();
    }
    until_billed(&sandbox, "m-1").await;
    until_billed(&sandbox, "m-2").await;
    running.stop().await;
}

#[tokio::test]
async fn a_publisher_replaces_a_connection_that_was_closed() {
    let stream = TestStream::new().await;
    let tap = Tap::to(stream.server(), || Deaf).await;
    let publisher = Redis::new(format!("redis://{}", tap.address())).publisher();
    for id in ["m-1", "m-2"] {
        publisher.publish(&stream.key, &order(id)).await.unwrap();
        tap.cut();
    }
}

#[tokio::test]
async fn a_publisher_adds_nothing_without_its_replicas() {
    let stream = TestStream::new().await;
    let publisher = Redis::new(&stream.url).publisher().wait_for_replicas(1);
    let publisher = publisher.confirm_timeout(Duration::from_secs(10));
    let result = publisher.publish(&stream.key, &order("m-1")).await;
    let Err(PublishError::Failed { source, .. }) = result else {
        panic!("{result:?}");
    };
    assert!(source.to_string().contains("only 0 of 1"), "{source}");
    assert_eq!(stream.left().await, 0);
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_node_of_a_cluster_is_refused_with_the_remedy() {
        let server = OwnServer::start_with("redis", "REDIS_EXTRA_ARGS", "--cluster-enabled yes");
        let (broker, sandbox) = (Redis::new(server.url("REDIS_URL")), Sqlite::fresh(3).await);
        let built = billing(&sandbox, broker.stream("orders", GROUP))
            .build()
            .await;
        let result = broker.publisher().publish("orders", &order("m-1")).await;
        let Err(PublishError::Failed { source, .. }) = result else {
            panic!("{result:?}");
        };
        for error in [built.unwrap_err().to_string(), source.to_string()] {
            assert!(error.contains("without cluster mode"), "{error}");
        }
    }

    #[tokio::test]
    async fn build_warns_once_of_eviction_and_of_no_append_only_file_on_a_server_that_forbids_config()
     {
        let (log, _guard) = EventLog::of_thread();
        let (server, sandbox) = (OwnServer::start("redis"), Sqlite::fresh(3).await);
        let stream = TestStream::on(server.url("REDIS_URL")).await;
        stream
            .run("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru appendonly no")
            .await;
        stream
            .run("ACL SETUSER shop on >secret ~$key +@stream +eval +info")
            .await;
        let broker = Redis::new(format!("redis://shop:secret@{}", stream.server()));
        let inbox = billing(&sandbox, broker.stream(&stream.key, GROUP))
            .build()
            .await;
        let warnings =
            || ["`allkeys-lru`", "`appendonly` is `no`"].map(|it| log.text().matches(it).count());
        assert_eq!(warnings(), [1, 1]);
        let running = Running::start(inbox.unwrap());
        stream.publish(&["m-1"]).await;
        until_billed(&sandbox, "m-1").await;
        running.stop().await;
        assert_eq!(warnings(), [1, 1]);
    }

    #[tokio::test]
    async fn a_full_server_rejects_new_entries_and_is_still_consumed() {
        let (server, sandbox) = (OwnServer::start("redis"), Sqlite::fresh(3).await);
        let stream = TestStream::on(server.url("REDIS_URL")).await;
        stream.publish(&["m-1"]).await;
        stream.run("CONFIG SET maxmemory 1").await;
        let publisher = Redis::new(&stream.url).publisher();
        let refused = publisher.publish(&stream.key, &order("m-2")).await;
        assert!(format!("{refused:?}").contains("maxmemory"), "{refused:?}");
        let running = billing(&sandbox, stream.source()).start().await;
        until_empty(&stream).await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }
}

#[tokio::test]
async fn the_depth_omits_trimmed_entries_and_is_unknown_without_a_lag() {
    let stream = TestStream::new().await;
    let source = stream.source();
    for id in 1..=6 {
        stream.run(&format!("XADD $key {id} payload x")).await;
    }
    stream
        .run("XREADGROUP GROUP $group me COUNT 1 STREAMS $key >")
        .await;
    stream.run("XTRIM $key MAXLEN 3").await;
    assert_eq!(
        source.queue_depth().await.unwrap(),
        QueueDepth::Unacknowledged(3)
    );
    stream.run("XDEL $key 5").await;
    assert_eq!(source.queue_depth().await.unwrap(), QueueDepth::Unknown);
}
