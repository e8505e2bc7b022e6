//! A message never runs before it is due, and a notified process runs it without waiting for a poll.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use inbox_guarantees::{
    BuilderExt as _, Running, TestDatabase as _, eventually, on_each_database_tiered,
};
use sqlx::postgres::PgListener;
use sqlx::{AssertSqlSafe, Executor as _, Postgres};

use crate::clerk::Hold;
use crate::fleet::{DUE, Fleet, HOUR, ORDERED, SECOND, STORED, ids, message, several_polls};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_process_needs_no_poll_for_its_receipts_their_successors_and_their_retries() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ids(10, 3);
        fleet
            .clerk
            .fail(|run| (run.id == "c0-2" && run.attempt < 3).then(|| "not yet".into()));
        let running = fleet.inbox(ORDERED).poll_interval(HOUR).start().await;
        several_polls().await;
        fleet.publish(&ids);
        fleet.expect_in_order(&ids).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_delayed_message_and_its_ordering_key_wait_until_it_is_due() {
        let fleet = Fleet::<Db>::new().await;
        let running = fleet
            .inbox(ORDERED.not_before(DUE))
            .poll_interval(HOUR)
            .start()
            .await;
        let (began, now) = (
            Instant::now(),
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap(),
        );
        let soon = (now.as_secs() + 2).to_string();
        for envelope in [
            message("a-1").header("due", "2001-01-01T00:00:00Z"),
            message("a-2").header("due", soon.clone()),
            message("a-3"),
            message("b-1").header("due", soon),
            message("c-1").header("due", "2100-01-01T00:00:00+02:00"),
            message("c-2"),
        ] {
            fleet.sandbox.publish(envelope);
        }
        fleet.expect_in_order(&["a-1", "a-2", "a-3", "b-1"]).await;
        for id in ["a-2", "b-1"] {
            assert!(
                fleet.clerk.runs_of(id)[0].at >= began + SECOND,
                "{id} ran early"
            );
        }
        running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_due_time_is_dead_lettered_with_the_header_name() {
    let fleet = Fleet::<Postgres>::new().await;
    let running = fleet.inbox(STORED.not_before(DUE)).start().await;
    for (id, time) in [
        ("a-1", &b"tomorrow"[..]),
        ("a-2", b"\xff\0"),
        ("a-3", b"99999999999999999999999"),
    ] {
        fleet.sandbox.deliver(message(id).header("due", time)).await;
    }
    assert_eq!(fleet.sandbox.dead_letters().await, ["invalid_time"; 3]);
    for text in fleet.sandbox.dead_letter_texts().await {
        assert!(text.contains("due"), "{text}");
    }
    // This time is out of the column's range. Whether stored or dead-lettered, the message is acked and does not
    // run.
    fleet
        .sandbox
        .deliver(message("b-1").header("due", "9999-12-31T23:59:59-12:00"))
        .await;
    several_polls().await;
    running.stop().await;
    assert_eq!(fleet.sandbox.ledger_total().await, 0);
}

const LISTENERS: &str =
    "FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'";

/// Starts an inbox that receives and notifies while its only worker is busy.
async fn busy_receiver(fleet: &Fleet<Postgres>) -> (Running, Hold) {
    let hold = fleet.clerk.hold(|run| run.id == "busy");
    let inbox = fleet.inbox(STORED).concurrency(1).prefetch(64);
    let running = inbox.listen_notify().start().await;
    fleet.deliver(&["busy"]).await;
    hold.until_it_has(1).await;
    (running, hold)
}

async fn until_listening(fleet: &Fleet<Postgres>, processes: i64) {
    eventually("each process listens on one connection", || async {
        fleet
            .sandbox
            .number(&format!("SELECT count(*) {LISTENERS}"))
            .await
            == processes
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_wakes_another_process_also_after_its_listener_was_cut_off() {
    let fleet = Fleet::new().await;
    let (receiver, hold) = busy_receiver(&fleet).await;
    let worker = fleet
        .worker(STORED)
        .poll_interval(HOUR)
        .listen_notify()
        .start()
        .await;
    let ids = ids(1, 3);
    for (index, is_cut_off) in [false, true, false].into_iter().enumerate() {
        until_listening(&fleet, 2).await;
        several_polls().await;
        if is_cut_off {
            let cut = format!("SELECT pg_terminate_backend(pid) {LISTENERS}");
            fleet.sandbox.run(&cut).await;
        }
        fleet.publish(&[&ids[index]]);
        fleet.expect(&ids[..=index]).await;
    }
    drop(hold);
    tokio::join!(receiver.stop(), worker.stop());
    until_listening(&fleet, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_gets_one_notification_for_a_commit_at_most() {
    let fleet = Fleet::new().await;
    let pool = &fleet.sandbox.pool;
    let (receiver, hold) = busy_receiver(&fleet).await;
    until_listening(&fleet, 1).await;
    let listen = Postgres::texts(pool, &format!("SELECT query {LISTENERS}")).await;
    let mut listener = PgListener::connect_with(pool).await.unwrap();
    let listen = AssertSqlSafe(format!("{}; LISTEN the_end", listen[0]));
    listener.execute(sqlx::raw_sql(listen)).await.unwrap();

    fleet.deliver(&ids(100, 1)).await;
    several_polls().await;
    fleet.sandbox.run("NOTIFY the_end").await;
    let mut heard = 0;
    while listener.recv().await.unwrap().channel() != "the_end" {
        heard += 1;
    }
    let commits =
        "SELECT count(DISTINCT received_at) FROM inbox_messages WHERE message_id <> 'busy'";
    let commits = fleet.sandbox.number(commits).await;
    assert!((1..=commits).contains(&heard), "{heard} for {commits}");
    drop(hold);
    receiver.stop().await;
}
