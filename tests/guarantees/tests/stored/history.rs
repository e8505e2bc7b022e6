//! Leases resume where the last one ended, so they do not slow down with history, and they still find every message.

use inbox_guarantees::{BuilderExt as _, TestDatabase as _, eventually, on_each_server};
use sqlx::{Executor as _, Postgres};

use crate::fleet::{Fleet, HOUR, ORDERED, STORED, ids, several_polls};

on_each_server!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_becomes_due_behind_the_last_lease_is_processed() {
        let fleet = Fleet::<Db>::new().await;
        let due_in =
            async |seconds| {
                let time = Db::in_seconds(seconds);
                fleet.sandbox.run(&format!(
                    "UPDATE inbox_messages SET next_attempt_at = {time} WHERE message_id = 'late'"
                ))
                .await;
            };
        fleet.store(STORED, &["late"]).await;
        due_in(3600).await;
        let running = fleet.inbox(STORED).start().await;
        several_polls().await;
        fleet.publish(&["a-1"]);
        fleet.expect(&["a-1"]).await;
        due_in(-3600).await;
        fleet.expect(&["a-1", "late"]).await;
        running.stop().await;
    }
);

/// The messages share an ordering key, so each needs its own lease, and becomes the head after its due time was passed.
#[tokio::test(flavor = "multi_thread")]
async fn leases_behind_an_old_transaction_do_not_read_the_finished_rows_again() {
    const FINISHED: i64 = 2000;
    let fleet = Fleet::<Postgres>::new().await;
    let ids = ids(1, 40);
    fleet.store(ORDERED, &ids).await;
    let mut old = fleet.sandbox.pool.begin().await.unwrap();
    old.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await
        .unwrap();
    let history = format!(
        "INSERT INTO inbox_messages (consumer_name, message_id, source, headers, payload, is_retry, next_attempt_at) \
         SELECT 'billing', n, 'past', '', '', 0, now() - interval '1 hour' FROM generate_series(1, {FINISHED}) AS n"
    );
    fleet.sandbox.run(&history).await;
    fleet
        .sandbox
        .run("UPDATE inbox_messages SET status = 'done' WHERE source = 'past'")
        .await;

    let worker = fleet.worker(ORDERED).poll_interval(HOUR);
    let running = worker.report_interval(None).start().await;
    fleet.expect_in_order(&ids).await;
    running.stop().await;
    old.rollback().await.unwrap();

    let updates = "SELECT n_tup_upd FROM pg_stat_user_tables WHERE relname = 'inbox_messages'";
    // Each message is updated by `store`, and when it becomes the head, is leased, ends and advances its key.
    eventually("the server has counted the leases", || async {
        fleet.sandbox.number(updates).await >= FINISHED + 5 * 39
    })
    .await;
    let read =
        "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'inbox_messages_due'";
    let read = fleet.sandbox.number(read).await;
    assert!(read < 10 * FINISHED, "{read} index entries were read");
}
