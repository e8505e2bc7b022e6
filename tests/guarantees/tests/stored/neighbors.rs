//! A problem with one version, message or consumer does not affect the others.

use inbox_guarantees::{BuilderExt as _, TestDatabase as _};
use inbox_runtime::__internal::Mode;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, HandlerError, Inbox, SourceConfig};
use sqlx::{Postgres, Sqlite};

use crate::clerk::Clerk;
use crate::fleet::{AUDIT, Fleet, Gate, ORDERED, SECOND, STORED, ids, message, several_polls};

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_takes_the_handler_of_the_source_that_delivered() {
    let fleet = Fleet::<Postgres>::new().await;
    fleet.store(STORED, &["a-1"]).await;
    let stranger = Clerk::default();
    let builder = Inbox::builder(fleet.sandbox.another_pool(8).await)
        .source("orders", SourceConfig::without_broker())
        .source("refunds", SourceConfig::without_broker())
        .source("returns", SourceConfig::without_broker())
        .register(stranger.handler::<Postgres>(STORED.from(&["refunds"])))
        .register(fleet.clerk.handler::<Postgres>(STORED.from(&["orders"])))
        .register(stranger.handler::<Postgres>(STORED.from(&["returns"])));
    let running = builder.concurrency(1).start().await;
    fleet.expect(&["a-1"]).await;
    running.stop().await;
    assert_eq!(stranger.runs().len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_attempt_of_an_inline_message_does_not_wait_for_a_stored_handler() {
    let fleet = Fleet::<Postgres>::new().await;
    let slow = fleet.clerk.hold(|run| run.consumer == "billing");
    fleet.clerk.fail(|run| {
        (run.id == "b-1" && run.attempt == 1)
            .then(|| HandlerError::retry_after(SECOND / 20, "not yet"))
    });
    let inline = fleet
        .clerk
        .handler::<Postgres>(AUDIT.on(&["Inline"]).max_attempts(2));
    let running = fleet
        .inbox(STORED.on(&["Slow"]))
        .register(inline)
        .start()
        .await;
    fleet
        .sandbox
        .deliver(message("a-1").message_type("Slow"))
        .await;
    slow.until_it_has(1).await;
    fleet
        .sandbox
        .deliver(message("b-1").message_type("Inline"))
        .await;
    assert_eq!(fleet.booked("audit").await, ["b-1"]);
    drop(slow);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inline_ack_does_not_wait_for_a_stored_handler() {
    for is_duplicate in [true, false] {
        let (fleet, gate) = (Fleet::<Postgres>::new().await, Gate::default());
        if is_duplicate {
            let sql = "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('b-1', 'audit')";
            fleet.sandbox.run(sql).await;
        }
        let slow = fleet.clerk.hold(|run| run.consumer == "billing");
        let inline = fleet.clerk.handler::<Postgres>(AUDIT.on(&["Inline"]));
        let inbox = fleet
            .inbox(STORED.on(&["Slow"]))
            .register(inline)
            .concurrency(1);
        let running = inbox
            .on_fail_point(gate.at(FailPoint::BeforeClaim))
            .start()
            .await;
        fleet.sandbox.publish(message("b-1").message_type("Inline"));
        gate.until_reached().await;
        // Ensures that the stored message is queued when the inline one finishes.
        fleet.sandbox.publish(message("a-1").message_type("Slow"));
        fleet.until_rows(1, "status = 'processing'").await;
        several_polls().await;
        drop(gate);
        slow.until_it_has(1).await;
        fleet.sandbox.until_acked().await;
        drop(slow);
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deliveries_that_run_no_handler_are_acked_while_every_worker_is_busy() {
    let fleet = Fleet::<Postgres>::new().await;
    let slow = fleet.clerk.hold(|_| true);
    let inline = fleet.clerk.handler::<Postgres>(AUDIT.on(&["Inline"]));
    let inbox = fleet.inbox(STORED.on(&["Slow"])).register(inline);
    let inbox = inbox.ignore(["Noise"]);
    let running = inbox.concurrency(1).prefetch(2).start().await;
    fleet
        .sandbox
        .deliver(message("a-1").message_type("Slow"))
        .await;
    slow.until_it_has(1).await;
    for id in ids(3, 1) {
        for envelope in [
            message(&id).message_type("Noise"),
            message(&id).message_type("Unknown"),
            Envelope::new("{}").message_type("Inline"),
        ] {
            fleet.sandbox.publish(envelope);
        }
    }
    fleet
        .sandbox
        .deliver(message("b-1").message_type("Slow"))
        .await;
    assert_eq!(fleet.rows("message_id = 'b-1'").await, 1);
    assert_eq!(
        fleet.sandbox.dead_letters().await,
        ["unknown_type", "invalid_id"].repeat(3)
    );
    drop(slow);
    fleet.expect(&["a-1", "b-1"]).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ignored_type_is_acked_while_a_handler_holds_the_write_lock_on_sqlite() {
    let fleet = Fleet::<Sqlite>::new().await;
    let slow = fleet.clerk.hold(|_| true);
    let running = fleet
        .inbox(STORED.on(&["Slow"]))
        .ignore(["Noise"])
        .start()
        .await;
    fleet
        .sandbox
        .deliver(message("a-1").message_type("Slow"))
        .await;
    slow.until_it_has(1).await;
    fleet
        .sandbox
        .deliver(message("b-1").message_type("Noise"))
        .await;
    drop(slow);
    fleet.expect(&["a-1"]).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_without_a_key_among_good_ones_neither_open_the_breaker_nor_stop_anything() {
    let fleet = Fleet::<Postgres>::new().await;
    let slow = fleet.clerk.hold(|_| true);
    let running = fleet
        .inbox(ORDERED)
        .circuit_breaker(inbox_runtime::config::CircuitBreaker::default().failure_threshold(2))
        .start()
        .await;
    for id in ids(1, 3) {
        fleet
            .sandbox
            .deliver(Envelope::new("{}").id(format!("{id}-bad")))
            .await;
        fleet.deliver(&[id]).await;
    }
    // The producer sends one of them again, with its key.
    fleet.deliver(&["c0-1-bad", "c0-4"]).await;
    drop(slow);
    fleet.expect_in_order(&ids(1, 4)).await;
    assert_eq!(fleet.sandbox.dead_letters().await.len(), 4);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_whose_lock_is_held_elsewhere_keeps_no_other_from_storing() {
    let fleet = Fleet::<Postgres>::new().await;
    let mut frozen = fleet.sandbox.pool.begin().await.unwrap();
    let lock = "INSERT INTO inbox_locks VALUES ('order of billing')";
    sqlx::raw_sql(lock).execute(&mut *frozen).await.unwrap();
    let other = AUDIT.mode(Mode::Stored);
    let builder = fleet
        .inbox(ORDERED)
        .register(fleet.clerk.handler::<Postgres>(other));
    let running = builder.claim_timeout(SECOND / 4).start().await;
    fleet.publish(&ids(20, 1));
    Postgres::until_one_waits(&fleet.sandbox.pool).await;
    fleet.publish(&["late"]);
    fleet
        .until_rows(21, "consumer_name = 'audit' AND status = 'done'")
        .await;
    frozen.rollback().await.unwrap();
    fleet.sandbox.until_acked().await;
    fleet.until_rows(42, "status = 'done'").await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_delayed_until_infinity_does_not_break_polling_on_postgres() {
    let fleet = Fleet::<Postgres>::new().await;
    fleet.store(STORED, &["aside", "a-1"]).await;
    fleet
        .sandbox
        .run("UPDATE inbox_messages SET next_attempt_at = 'infinity' WHERE message_id = 'aside'")
        .await;
    let running = fleet.worker(STORED).start().await;
    fleet.expect(&["a-1"]).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_whose_messages_turn_slow_leaves_the_rest_to_others() {
    let fleet = Fleet::<Postgres>::new().await;
    let ids = [ids(60, 1), (0..8).map(|n| format!("slow{n}")).collect()].concat();
    fleet.store(STORED, &ids).await;
    let slow = fleet.clerk.hold(|run| run.id.starts_with("slow"));
    let first = fleet.worker(STORED).lease(3 * SECOND).start().await;
    slow.until_it_has(4).await;
    let second = fleet.worker(STORED).start().await;
    slow.until_it_has(8).await;
    drop(slow);
    fleet.expect(&ids).await;
    first.stop().await;
    second.stop().await;
}
