//! Every message is sent with its id and in the order of its key, despite failures and concurrent relays.

use std::future::pending;

use futures_util::future::join_all;
use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_listed};
use inbox_guarantees::{
    BuilderExt as _, TestDatabase, eventually, on_each_database_tiered, on_each_server_tiered,
};
use inbox_runtime::admin::{Filter, OutboxState};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::monitor::{AlertKind, Condition};
use inbox_runtime::outbox::Publish as _;
use sqlx::Sqlite;

use crate::post::{Fault, Post};
use crate::producer::{HOUR, Producer, SECOND, several_polls, write};

/// Returns `each` message names for each of `keys` keys, interleaved.
fn names(keys: usize, each: usize) -> Vec<String> {
    let turn = |n| (0..keys).map(move |key| format!("k{key}-{n}"));
    (1..=each).flat_map(turn).collect()
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_confirmed_but_not_recorded_is_resent_by_the_next_relay_with_the_same_id() {
        let producer = Producer::<Db>::new().await;
        producer.publish(&["a-1", "a-2"]).await;
        let hold = producer.post.hold();
        let first = tokio::spawn(producer.relay().build().await.unwrap().run_until(pending()));
        producer.post.until_tried("a-1", 1).await;
        first.abort();
        several_polls().await;
        assert_eq!(
            producer
                .sandbox
                .count("inbox_outbox WHERE sent_at IS NULL")
                .await,
            2
        );
        let second = producer.relay().start().await;
        producer.post.until_tried("a-1", 2).await;
        drop(hold);
        producer.until_rows(2, "status = 'sent'").await;
        second.stop().await;
        producer.post.expect(&["a-1", "a-2"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unconfirmed_message_stays_and_blocks_only_its_own_key() {
        join_all(
            [Fault::Down, Fault::Refused, Fault::Unroutable, Fault::Panic].map(async |fault| {
                let producer = Producer::<Db>::new().await;
                producer.post.fail_these(&["a-2"], fault);
                let running = producer.relay().start().await;
                producer.publish(&["a-1", "a-2", "a-3"]).await;
                producer.post.until_tried("a-2", 2).await;
                producer.publish(&["a-4", "b-1", "x"]).await;
                producer.post.expect(&["a-1", "b-1", "x"]).await;
                producer.until_rows(3, "status = 'waiting'").await;
                let waiting = producer
                    .outbox()
                    .await
                    .list(OutboxState::Deferred, &Filter::new().limit(1))
                    .await
                    .unwrap()
                    .entries;
                assert!(
                    waiting[0].failure.as_ref().unwrap().contains("`events`"),
                    "{waiting:?}"
                );
                producer.post.recover();
                producer
                    .post
                    .expect(&["a-1", "a-2", "a-3", "a-4", "b-1", "x"])
                    .await;
                producer
                    .until_rows(
                        0,
                        "status <> 'sent' OR blocked_key IS NOT NULL OR next_attempt_at IS NOT NULL",
                    )
                    .await;
                running.stop().await;
            }),
        )
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unresponsive_destination_blocks_no_other_and_its_late_confirm_counts() {
        let producer = Producer::<Db>::new().await;
        producer.post.fail_these(&["a-1"], Fault::Hanging);
        producer.publish(&["a-1", "a-2"]).await;
        let running = producer.relay().start().await;
        producer.post.until_tried("a-1", 1).await;
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        write(&mut tx, "b-1").await;
        for (name, key) in [("a-3", "a"), ("b-2", "b"), ("c-1", "c")] {
            tx.publish("other", name).key(key).await.unwrap();
        }
        tx.commit().await.unwrap();
        producer.until_rows(1, "status = 'sent'").await;
        assert_eq!(producer.post.names(), ["a-1", "c-1"]);
        producer.post.recover();
        producer
            .until_rows(6, "status = 'sent' AND attempts = 0")
            .await;
        running.stop().await;
        producer
            .post
            .expect(&["a-1", "a-2", "a-3", "b-1", "b-2", "c-1"])
            .await;
        assert_eq!(producer.post.tries("a-1"), 1);
    }

    /// Uses more messages than one round takes, and more keys than one statement reads.
    /// The backlog exceeds both the rows and the bytes of a round.
    #[tokio::test(flavor = "multi_thread")]
    async fn other_destinations_do_not_wait_for_the_backlog_of_an_unresponsive_one() {
        let producer = Producer::<Db>::new().await;
        let large = |name: &str| format!("{name} {}", "x".repeat(1 << 20));
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        for number in 0..1100 {
            let payload = if number < 20 {
                large("silent")
            } else {
                "silent".to_owned()
            };
            tx.publish("silent", &payload).delay(HOUR).await.unwrap();
        }
        tx.publish("events", "due").delay(HOUR).await.unwrap();
        tx.publish("events", &large("a-1")).key("a").await.unwrap();
        write(&mut tx, "a-2").await;
        write(&mut tx, "small").await;
        tx.commit().await.unwrap();
        let (first, second) = (Db::in_seconds(-20), Db::in_seconds(-10));
        for (rows, due) in [
            ("status = 'scheduled'", second),
            ("destination = 'silent'", first),
        ] {
            producer
                .sandbox
                .run(&format!(
                    "UPDATE inbox_outbox SET next_attempt_at = {due} WHERE {rows}"
                ))
                .await;
        }
        producer.post.fail_these(&["silent"], Fault::Hanging);
        let running = producer.relay().start().await;
        producer.until_rows(4, "status = 'sent'").await;
        let untouched = producer
            .sandbox
            .count("inbox_outbox WHERE status = 'scheduled'")
            .await;
        assert!(untouched > 0, "the relay went through the backlog first");

        producer.post.recover();
        producer.until_rows(0, "status <> 'sent'").await;
        running.stop().await;
        let mut names = producer.post.names();
        names.retain(|name| name.starts_with("a-"));
        assert_eq!(names, ["a-1", "a-2"]);
        let arrived = producer.post.arrived();
        let large = arrived
            .iter()
            .filter(|(_, one)| one.payload.len() > 1 << 20);
        assert_eq!((arrived.len(), large.count()), (1104, 21));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn three_relays_keep_the_order_of_each_key_through_failures() {
        let producer = Producer::<Db>::new().await;
        let names = names(120, 10);
        let (before, during) = names.split_at(1080);
        producer.publish(before).await;
        producer.post.fail_first_tries(|name| {
            let fault = fastrand::choice([Fault::Down, Fault::Refused, Fault::Unconfirmed]);
            fault.filter(|_| name.ends_with("-2") || fastrand::u8(..10) == 0)
        });
        let relays = join_all([(); 3].map(|()| producer.relay().start())).await;
        for some in during.chunks(20) {
            producer.publish(some).await;
        }
        producer.post.expect(&names).await;
        producer.until_rows(0, "status <> 'sent'").await;
        assert!(producer.post.tries("k0-2") > 1);
        join_all(relays.into_iter().map(|relay| relay.stop())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_delay_counts_from_the_publish_call_and_not_from_the_start_of_the_transaction() {
        let producer = Producer::<Db>::new().await;
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        tx.publish("early", "x").delay(HOUR).await.unwrap();
        // The transaction's own work, which must outlast the resolution of every database's clock.
        tokio::time::sleep(SECOND / 50).await;
        tx.publish("late", "x").delay(HOUR).await.unwrap();
        tx.commit().await.unwrap();
        let later = "inbox_outbox AS early, inbox_outbox AS late WHERE early.destination = 'early' \
            AND late.next_attempt_at > early.next_attempt_at AND late.created_at > early.created_at";
        assert_eq!(producer.sandbox.count(later).await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_scheduled_message_waits_for_its_time_and_holds_up_nothing() {
        let producer = Producer::<Db>::new().await;
        let running = producer.relay().start().await;
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        tx.publish("events", "a-never")
            .key("a")
            .delay(HOUR)
            .await
            .unwrap();
        tx.publish("events", "soon")
            .delay(SECOND / 5)
            .await
            .unwrap();
        write(&mut tx, "a-1").await;
        tx.commit().await.unwrap();
        producer.post.expect(&["a-1", "soon"]).await;
        several_polls().await;
        assert_eq!(producer.post.tries("a-never"), 0);

        // If the message fails, its delay does not count as lag.
        producer.post.fail(|_| Some(Fault::Refused));
        let (written, due) = (Db::in_seconds(-3600), Db::in_seconds(-1));
        let sql = format!(
            "UPDATE inbox_outbox SET created_at = {written}, next_attempt_at = {due} WHERE status = 'scheduled'"
        );
        producer.sandbox.run(&sql).await;
        producer.until_rows(1, "status = 'waiting'").await;
        running.stop().await;
        assert!(producer.outbox().await.size().await.unwrap().lag < HOUR / 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_can_retry_messages_that_are_dated_in_the_future() {
        let producer = Producer::<Db>::new().await;
        producer.publish(&["a-1", "soon", "later"]).await;
        let first = producer
            .sandbox
            .number("SELECT min(id) FROM inbox_outbox")
            .await;
        let days = 20 * 24 * 3600;
        for (id, (changes, after)) in (first..).zip([
            ("status = 'waiting', blocked_key = ordering_key", 1),
            ("status = 'scheduled'", 1),
            ("status = 'scheduled'", 3600),
        ]) {
            let (written, due) = (Db::in_seconds(days), Db::in_seconds(days + after));
            let sql = format!(
                "UPDATE inbox_outbox SET {changes}, created_at = {written}, next_attempt_at = {due} WHERE id = {id}"
            );
            producer.sandbox.run(&sql).await;
        }
        let running = producer.relay().start().await;
        for (id, sent) in (first..).zip([&["a-1"][..], &["a-1", "soon"]]) {
            producer.outbox().await.retry(id).await.unwrap();
            producer.post.expect(sent).await;
        }
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_purge_removes_only_old_sent_messages() {
        let producer = Producer::<Db>::new().await;
        producer.post.fail_these(&["dead"], Fault::Invalid);
        producer.publish(&["old", "dead"]).await;
        let running = producer
            .relay()
            .retention(
                Retention::default()
                    .sent(HOUR)
                    .purge(PurgePolicy::default().interval(SECOND)),
            )
            .start()
            .await;
        producer.until_rows(0, "status = 'pending'").await;
        producer.publish(&["new"]).await;
        producer.until_rows(2, "status = 'sent'").await;
        let (long_ago, old) = (
            Db::in_seconds(-7200),
            producer.post.arrived()[0].1.id.clone().unwrap(),
        );
        producer
            .sandbox
            .run(&format!("UPDATE inbox_outbox SET created_at = {long_ago}"))
            .await;
        producer
            .sandbox
            .run(&format!(
                "UPDATE inbox_outbox SET sent_at = {long_ago} WHERE message_id = '{old}'"
            ))
            .await;
        producer
            .until_rows(0, &format!("message_id = '{old}'"))
            .await;
        running.stop().await;
        assert_eq!(producer.sandbox.count("inbox_outbox").await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_monitor_shows_sizes_lag_and_a_broker_that_is_down() {
        let producer = Producer::<Db>::new().await;
        let running = producer.relay().start().await;
        let monitor = running.monitor();
        producer.publish(&["x"]).await;
        eventually("one is sent", || async {
            monitor.relay().unwrap().sent == 1
        })
        .await;
        assert!(monitor.health().is_ready() && !monitor.health().needs_attention());

        producer.post.fail(|_| Some(Fault::Down));
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        write(&mut tx, "a-1").await;
        write(&mut tx, "a-2").await;
        tx.publish("events", "later").delay(HOUR).await.unwrap();
        tx.commit().await.unwrap();
        producer.until_rows(2, "status = 'waiting'").await;
        producer
            .sandbox
            .run(&format!(
                "UPDATE inbox_outbox SET created_at = {} WHERE status = 'waiting'",
                Db::in_seconds(-600)
            ))
            .await;
        eventually("it is stuck", || async {
            monitor.health().alerts.has(AlertKind::OutboxBehind)
        })
        .await;
        // The alert can come from the shared report, whose counts the relay copies only every few polls.
        eventually("the relay has a count of the backdated rows", || async {
            monitor.relay().unwrap().outbox.lag >= 590 * SECOND
        })
        .await;
        let status = monitor.relay().unwrap();
        let size = status.outbox;
        assert_eq!(
            [size.pending, size.scheduled, size.deferred, size.dead],
            [0, 1, 2, 0]
        );
        assert!((590..1200).contains(&size.lag.as_secs()), "{size:?}");
        assert!(
            status.failures > 0 && matches!(status.broker, Condition::Down { .. }),
            "{status:?}"
        );
        assert!(monitor.health().is_ready() && monitor.health().needs_attention());
        producer.post.recover();
        until_cleared(&monitor, AlertKind::OutboxBehind).await;
        running.stop().await;

        let due = Db::in_seconds(-600);
        let overdue =
            format!("UPDATE inbox_outbox SET next_attempt_at = {due} WHERE status = 'scheduled'");
        producer.sandbox.run(&overdue).await;
        until_listed(&producer.sandbox, 1, AlertKind::OutboxBehind).await;
    }
);

mod overlapping {
    use super::*;

    on_each_server_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn a_second_relay_skips_messages_in_flight_in_the_first_and_writers_do_not_wait() {
            let producer = Producer::<Db>::new().await;
            let hold = producer.post.hold();
            producer.publish(&["a-1"]).await;
            let first = producer.relay().start().await;
            producer.post.until_tried("a-1", 1).await;
            let second = producer.relay().start().await;
            producer.publish(&["a-2"]).await;
            several_polls().await;
            drop(hold);
            producer.until_rows(2, "status = 'sent'").await;
            tokio::join!(first.stop(), second.stop());
            assert_eq!(producer.post.arrived().len(), 2);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_full_round_is_marked_while_sending_and_committed_only_if_all_are_confirmed() {
            let producer = Producer::<Db>::new().await;
            let names = names(2100, 1);
            producer.publish(&names).await;
            // This message is in the second round.
            producer.post.fail_these(&["k2000-1"], Fault::Refused);
            let running = producer.relay().start().await;
            producer.until_rows(2099, "status = 'sent'").await;
            producer.post.recover();
            producer.post.expect(&names).await;
            running.stop().await;
            assert_eq!(producer.post.arrived().len(), names.len());
        }

        /// The late row has a lower id than rows that were already sent or have failed.
        #[tokio::test(flavor = "multi_thread")]
        async fn a_transaction_that_commits_late_is_not_skipped() {
            let producer = Producer::<Db>::new().await;
            let running = producer.relay().start().await;
            let mut late = producer.sandbox.pool.begin().await.unwrap();
            write(&mut late, "a-late").await;
            write(&mut late, "b-late").await;
            producer.post.fail_these(&["b-1", "b-late"], Fault::Refused);
            producer.publish(&["a-1", "b-1", "b-2"]).await;
            producer.post.until_tried("b-1", 1).await;
            producer.until_rows(1, "status = 'sent'").await;
            late.commit().await.unwrap();
            producer.post.until_tried("b-late", 2).await;
            // Otherwise the relay would keep finding that row due.
            producer.until_rows(1, "next_attempt_at IS NOT NULL").await;
            producer.post.recover();
            producer
                .post
                .expect(&["a-1", "a-late", "b-late", "b-1", "b-2"])
                .await;
            running.stop().await;
        }
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_on_sqlite_do_not_wait_for_the_broker_and_shutdown_sends_their_messages() {
    let producer = Producer::<Sqlite>::new().await;
    let hold = producer.post.hold();
    producer.publish(&["a-1"]).await;
    let running = producer.relay().poll_interval(HOUR).start().await;
    producer.post.until_tried("a-1", 1).await;
    producer.publish(&["a-2"]).await;
    tokio::join!(running.stop(), async {
        several_polls().await;
        drop(hold);
    });
    assert_eq!(producer.post.names(), ["a-1", "a-2"]);
    Sqlite::assert_clean(&producer.sandbox.pool).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_continues_when_a_second_relay_on_sqlite_queued_an_already_sent_message() {
    let producer = Producer::<Sqlite>::new().await;
    let hold = producer.post.hold();
    producer.publish(&["a-1"]).await;
    let running = producer.relay().start().await;
    producer.post.until_tried("a-1", 1).await;
    let mut tx = producer.sandbox.pool.begin().await.unwrap();
    write(&mut tx, "a-2").await;
    sqlx::query("UPDATE inbox_outbox SET status = 'waiting', blocked_key = 'a'")
        .execute(&mut *tx)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    drop(hold);
    producer.post.expect(&["a-1", "a-2"]).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_key_that_fills_a_round_yields_to_other_keys() {
    // A round reads 1,024 rows, so a relay that does not yield sends 250 of these before it finds `x`. One that yields
    // sends about 20 in each of three rounds.
    const BACKLOG: usize = 1024 + 250;
    let producer = Producer::<Sqlite>::new().await;
    producer
        .post
        .fail(|name| name.starts_with('k').then_some(Fault::Slow));
    producer
        .publish(&[names(1, BACKLOG), vec!["x".to_owned()]].concat())
        .await;
    let running = producer.relay().start().await;
    producer.post.until_tried("x", 1).await;
    assert_eq!(producer.post.tries("k0-200"), 0);
    producer.post.recover();
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_relay_does_not_touch_messages_for_handlers() {
    let producer = Producer::<Sqlite>::new().await;
    let replayed = "INSERT INTO inbox_messages (consumer_name, message_id, source, headers, payload, next_attempt_at) \
                    VALUES ('', 'm-1', 'orders', '{\"headers\":[]}', x'', '2001-01-01T00:00:00.000Z')";
    producer.sandbox.run(replayed).await;
    let running = producer.relay().start().await;
    several_polls().await;
    running.stop().await;
    assert_eq!(
        producer
            .sandbox
            .count("inbox_messages WHERE status = 'pending' AND next_attempt_at < '2002'")
            .await,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_publisher_and_an_endless_retention_are_rejected_at_the_start() {
    let producer = Producer::<Sqlite>::new().await;
    let twice = producer
        .relay()
        .relay(Post::default())
        .retention(Retention::default().sent(std::time::Duration::MAX));
    let refused = twice.build().await.unwrap_err();
    let [retention, publishers] = refused.problems() else {
        panic!("{refused}")
    };
    assert!(
        retention.contains("Retention::sent(") && publishers.contains("more than once"),
        "{refused}"
    );
}
