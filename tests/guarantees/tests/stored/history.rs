//! Leases resume where the last one ended, so they do not slow down with history, and they still find every message.

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, eventually, on_each_server};
use inbox_runtime::admin::Filter;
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

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replay_that_is_older_than_a_done_message_runs_before_the_rest_of_its_key() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(ORDERED, &["a-1", "a-2"]).await;
        let admin = fleet.sandbox.admin().await;
        let first = fleet
            .sandbox
            .number("SELECT min(id) FROM inbox_messages")
            .await;
        admin.messages().dead_letter(first).await.unwrap();
        let running = fleet.worker(ORDERED).start().await;
        fleet.until_rows(1, "done_at IS NOT NULL").await;
        running.stop().await;

        let billing = Filter::new().consumer("billing");
        admin
            .dead_letters()
            .force_replay_all(&billing, drop)
            .await
            .unwrap();
        assert_eq!(fleet.rows("status = 'pending'").await, 1);
        let hold = fleet.clerk.hold(|run| run.id == "a-1");
        let running = fleet.inbox(ORDERED).start().await;
        fleet.deliver(&["a-3"]).await;
        assert_eq!(fleet.rows("status = 'waiting'").await, 1);
        drop(hold);
        fleet.expect_in_order(&["a-2", "a-1", "a-3"]).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_is_set_to_done_by_hand_hides_no_earlier_one_of_its_key() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(ORDERED, &["a-1", "a-2", "a-3", "a-4"]).await;
        let by_hand = "UPDATE inbox_messages SET status = 'done' WHERE message_id = 'a-3'";
        fleet.sandbox.run(by_hand).await;
        let running = fleet.worker(ORDERED).start().await;
        fleet.expect_in_order(&["a-1", "a-2", "a-4"]).await;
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

/// After a move by logical replication, the sequence starts again, and the purge has freed the low ids.
#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_not_stored_before_the_done_messages_of_its_key() {
    for earlier in [&["a-1"][..], &["a-1", "a-running"]] {
        let fleet = Fleet::<Postgres>::new().await;
        let set_sequence = async |id: u32| {
            let sql = format!("SELECT setval('inbox_messages_id_seq', {id})");
            fleet.sandbox.run(&sql).await;
        };
        set_sequence(100_000).await;
        let running = fleet.inbox(ORDERED).start().await;
        let hold = fleet.clerk.hold(|run| run.id == "a-running");
        fleet.deliver(earlier).await;
        fleet.until_rows(1, "done_at IS NOT NULL").await;

        set_sequence(1).await;
        fleet.publish(&["a-2"]);
        eventually("an alert names the cause", || async {
            running
                .monitor()
                .health()
                .alerts
                .text()
                .contains("sequence is behind")
        })
        .await;
        set_sequence(200_000).await;
        drop(hold);
        fleet.expect_in_order(&[earlier, &["a-2"]].concat()).await;
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cached_sequence_is_refused_where_ids_give_the_order() {
    let fleet = Fleet::<Postgres>::new().await;
    for table in ["inbox_messages", "inbox_outbox", "inbox_dead_letters"] {
        let alter = format!("ALTER SEQUENCE {table}_id_seq CACHE 20");
        fleet.sandbox.run(&alter).await;
    }
    let error = fleet.inbox(ORDERED).build().await.unwrap_err().to_string();
    let remedies = Vec::from_iter(error.split('`').filter(|it| it.starts_with("ALTER")));
    assert_eq!(remedies.len(), 2, "{error}");
    for remedy in remedies {
        fleet.sandbox.run(remedy).await;
    }
    fleet.inbox(ORDERED).build().await.unwrap();
}
