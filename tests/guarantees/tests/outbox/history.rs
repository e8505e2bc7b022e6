//! On PostgreSQL, the relay's scans skip the sent rows, but never a row that is still to be sent.

use inbox_guarantees::{BuilderExt as _, TestDatabase as _, eventually};
use sqlx::{Executor as _, Postgres};

use crate::producer::{HOUR, Producer, several_polls, write};

const SENT: i64 = 2000;

/// Adds rows that were pending and are now sent.
async fn add_history(producer: &Producer<Postgres>) {
    let history = format!(
        "INSERT INTO inbox_outbox (message_id, destination, headers, payload, status) \
         SELECT n, 'past', '', '', 'pending' FROM generate_series(1, {SENT}) AS n; \
         UPDATE inbox_outbox SET status = 'sent', sent_at = now() WHERE destination = 'past'"
    );
    producer.sandbox.run(&history).await;
}

/// Sends messages one after another, each of which causes a round and a poll.
async fn send_one_by_one(producer: &Producer<Postgres>, count: usize) {
    for number in 0..count {
        let name = format!("x{number}");
        producer.publish(&[&name]).await;
        producer.post.until_tried(&name, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rounds_behind_an_old_transaction_do_not_read_the_sent_rows_again() {
    let producer = Producer::<Postgres>::new().await;
    let pool = &producer.sandbox.pool;
    let mut old = pool.begin().await.unwrap();
    old.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await
        .unwrap();
    add_history(&producer).await;
    let running = producer
        .relay()
        .poll_interval(HOUR)
        .report_interval(None)
        .start()
        .await;
    send_one_by_one(&producer, 50).await;
    running.stop().await;
    old.rollback().await.unwrap();

    let updates = "SELECT n_tup_upd FROM pg_stat_user_tables WHERE relname = 'inbox_outbox'";
    eventually("the server has counted the rounds", || async {
        Postgres::number(pool, updates).await >= SENT + 50
    })
    .await;
    let read =
        "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'inbox_outbox_unsent'";
    let read = Postgres::number(pool, read).await;
    assert!(read < 40 * SENT, "{read} index entries were read");
}

/// The relay makes no full poll here, so a row that it had passed would stay unsent.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_commits_after_many_later_ones_is_not_overtaken() {
    let producer = Producer::<Postgres>::new().await;
    let mut late = producer.sandbox.pool.begin().await.unwrap();
    write(&mut late, "a-1").await;
    add_history(&producer).await;
    let running = producer.relay().poll_interval(HOUR).start().await;
    send_one_by_one(&producer, 5).await;
    late.commit().await.unwrap();
    producer.publish(&["a-2"]).await;
    let names = ["a-1", "a-2", "x0", "x1", "x2", "x3", "x4"];
    producer.post.expect(&names).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_is_made_pending_by_hand_behind_the_position_is_sent() {
    let producer = Producer::<Postgres>::new().await;
    producer.publish(&["again"]).await;
    add_history(&producer).await;
    let running = producer.relay().start().await;
    producer.until_rows(0, "status = 'pending'").await;
    several_polls().await;
    let sql =
        "UPDATE inbox_outbox SET status = 'pending', sent_at = NULL WHERE destination = 'events'";
    producer.sandbox.run(sql).await;
    producer.post.until_tried("again", 2).await;
    running.stop().await;
}
