//! This version works on tables that a later one has changed. It keeps what it does not know, and does not act on it.

use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::{
    BuilderExt as _, FORMAT, OrderPlaced, Sandbox, TestDatabase, bill, on_each_database_tiered,
    order,
};
use inbox_runtime::admin::{Admin, AdminError, Filter, WaitingState};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::schema::Tables;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, SourceConfig, Tx, inbox_handler,
};
use serde_json::{Value, json};
use sqlx::Sqlite;

/// New columns with the names that queries use for their own results, or read from another table.
const NEW_COLUMNS: [(&str, &str); 7] = [
    (
        "inbox_messages",
        "retries lane head_key head_consumer found_id attempts last_failure first_failed_at since",
    ),
    (
        "inbox_attempts",
        "id status source head_message head_consumer owner owner_id",
    ),
    (
        "inbox_dead_letters",
        "found_id ordering_key next_attempt_at last_error",
    ),
    ("inbox_consumers", "id type hash created retries polled_at"),
    (
        "inbox_processed_messages",
        "id expired_message_id is_needed",
    ),
    ("inbox_steps", "owner owner_id"),
    ("inbox_outbox", "expired_id is_ready"),
];

/// Gets the published messages. In the sandbox's broker, `deliver` would wait for their acks.
static ELSEWHERE: LazyLock<MemoryBroker> = LazyLock::new(MemoryBroker::new);

/// Returns an order with an ordering key, from a producer whose clock is half an hour ahead.
fn keyed(id: &str, key: &str) -> Envelope {
    static CREATED_AT: LazyLock<u64> =
        LazyLock::new(|| UNIX_EPOCH.elapsed().unwrap().as_secs() + 1_800);
    order(id)
        .key(key)
        .header("created-at", CREATED_AT.to_string())
}

async fn purge<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    admin.purge(&all, drop).await.unwrap();
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", mode = "stored", order_by = "key")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "failing" {
            let error = std::io::Error::other("not yet");
            return Err(HandlerError::retry_after(Duration::from_hours(1), error));
        }
        bill!(Db, order, id, tx);
        tx.publish("charges", &order).await?;
        Ok(())
    }

    #[inbox_handler(
        consumer = "audit",
        created_at = "header:created-at",
        messages_per_transaction = 8
    )]
    async fn timed(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "billing")]
    async fn inline(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    fn process(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
        let inbox = sandbox.inbox_on(sandbox.lazy_pool(10)).fast_polls();
        inbox.relay(ELSEWHERE.clone())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_processes_keep_working_through_the_next_migration() {
        let sandbox = Db::fresh(4).await;
        let start = || {
            process(&sandbox)
                .register(stored::handler())
                .register(timed::handler())
                .start()
        };
        let (one, other) = (start().await, start().await);
        let mut ids = Vec::new();
        for (table, columns) in NEW_COLUMNS {
            for column in columns.split(' ') {
                let id = format!("m-{:02}", ids.len());
                sandbox
                    .broker
                    .publish_copies("orders", keyed(&id, table), 2);
                ids.push(id);
                sandbox
                    .run(&format!("ALTER TABLE {table} ADD COLUMN {column} INTEGER"))
                    .await;
            }
        }
        sandbox
            .run("CREATE INDEX inbox_messages_retries ON inbox_messages (retries)")
            .await;
        sandbox
            .run("INSERT INTO _inbox_migrations (version, min_version) SELECT max(version) + 1, 1 FROM _inbox_migrations")
            .await;
        let count = ids.len() as i64;
        sandbox
            .until_count(count, "inbox_outbox WHERE status = 'sent'")
            .await;
        sandbox.deliver(keyed("failing", "blocked")).await;
        sandbox.deliver(keyed("behind", "blocked")).await;
        let delayed =
            "inbox_messages WHERE message_id = 'failing' AND status = 'pending' AND is_retry = 1";
        sandbox.until_count(1, delayed).await;

        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        let waiting = admin.messages().waiting(&all).await.unwrap();
        let states = Vec::from_iter(waiting.iter().map(|it| (it.state, it.attempts)));
        assert_eq!(
            states,
            [(WaitingState::Delayed, 1), (WaitingState::Blocked, 0)]
        );
        let blocked = admin.messages().blocked(&all).await.unwrap();
        assert_eq!(blocked.entries.len(), 1);
        let first = all.message_ids(["m-00"]);
        assert_eq!(Box::pin(admin.erase(&first)).await.unwrap(), 2);

        // Nothing but the poll tells the processes that this row is due.
        sandbox
            .run("UPDATE inbox_messages SET status = 'pending' WHERE message_id = 'behind'")
            .await;
        sandbox.until_count(count + 1, "ledger").await;
        one.stop().await;
        other.stop().await;
        let mut ledger = sandbox.ledger().await;
        assert_eq!(ledger.pop().unwrap(), "behind");
        ledger.sort();
        assert_eq!(ledger, ids);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        assert_eq!(
            Box::pin(admin.status()).await.unwrap().unfinished.waiting,
            1
        );

        let long_ago = Db::in_seconds(-5_000_000);
        sandbox
            .run(&format!(
                "UPDATE inbox_processed_messages SET received_at = {long_ago}"
            ))
            .await;
        purge(&sandbox).await;
        assert_eq!(sandbox.claims_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_duplicate_that_was_created_in_the_future_is_acked() {
        #[inbox_handler(consumer = "billing", created_at = "header:created-at")]
        async fn charge(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            bill!(Db, order, id, tx);
            Ok(())
        }

        let sandbox = Db::fresh(4).await;
        let running = process(&sandbox).register(charge::handler()).start().await;
        sandbox.deliver(keyed("m-1", "a")).await;
        sandbox.deliver(keyed("m-1", "a")).await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_later_migration_can_lock_this_version_out() {
        let sandbox = Db::fresh(4).await;
        sandbox
            .run("INSERT INTO _inbox_migrations (version, min_version) VALUES (101, 100)")
            .await;
        let inbox = process(&sandbox).register(stored::handler());
        let admin = Admin::open(sandbox.pool.clone(), &Tables::default()).await;
        for error in [
            inbox.build().await.unwrap_err().to_string(),
            inbox_runtime::migrate(&sandbox.pool)
                .await
                .unwrap_err()
                .to_string(),
            admin.unwrap_err().to_string(),
        ] {
            assert!(
                error.contains(&format!(
                    "version 100 or later, but this release has version {FORMAT}"
                )),
                "{error}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_row_with_an_unknown_status_is_never_run_or_purged() {
        let sandbox = Db::fresh(4).await;
        let old = Db::in_seconds(-5_000_000);
        let rows = format!(
            "INSERT INTO inbox_messages
                 (consumer_name, message_id, source, headers, payload, status, next_attempt_at, done_at, ordering_key)
             VALUES ('billing', 'held', 'orders', '', '', 'pending_review', {old}, {old}, 'a');
             INSERT INTO inbox_outbox (message_id, destination, payload, status, next_attempt_at, sent_at)
             VALUES ('held', 'charges', '', 'pending_review', {old}, {old}),
                 ('due', 'charges', '', 'scheduled', {old}, NULL);
             INSERT INTO inbox_dead_letters (entry_key, consumer_name, message_id, source, reason, failure, attempts,
                 headers, payload, status, replayed_at, discarded_at)
             VALUES ('a', 'billing', NULL, 'orders', 'rejected', '', 1, '', '', 'pending_review', {old}, {old}),
                 ('b', 'billing', 'dead', 'orders', 'rejected', '', 1, '', '', 'pending_review', {old}, NULL)"
        );
        sandbox.run(&rows).await;
        let running = process(&sandbox).register(stored::handler()).start().await;
        for (id, key) in [("held", "a"), ("behind", "a"), ("dead", "b"), ("m-1", "c")] {
            sandbox.deliver(keyed(id, key)).await;
        }
        sandbox
            .until_count(
                2,
                "inbox_outbox WHERE status = 'sent' AND message_id <> 'held'",
            )
            .await;
        running.stop().await;
        let running = process(&sandbox).register(inline::handler()).start().await;
        sandbox.broker.publish_redelivered("orders", order("held"));
        sandbox.until_acked().await;
        running.stop().await;

        purge(&sandbox).await;
        let letters = sandbox.admin().await.dead_letters();
        letters.discard(2).await.unwrap_err();
        assert_eq!(sandbox.ledger().await, ["m-1"]);
        for (table, count) in [("messages", 1), ("outbox", 1), ("dead_letters", 2)] {
            let kept =
                format!("inbox_{table} WHERE status = 'pending_review' AND erased_at IS NULL");
            assert_eq!(sandbox.count(&kept).await, count, "{table}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unknown_reason_blocks_copies_and_needs_force() {
        let sandbox = Db::fresh(4).await;
        // The stored handler dead-letters a message without a key.
        let running = process(&sandbox).register(stored::handler()).start().await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        sandbox
            .run("UPDATE inbox_dead_letters SET reason = 'half_applied'")
            .await;

        let running = process(&sandbox).register(inline::handler()).start().await;
        sandbox.deliver(order("m-1")).await;
        assert_eq!(sandbox.ledger_total().await, 0);
        assert_eq!(sandbox.dead_letters().await, ["half_applied"]);
        let letters = sandbox.admin().await.dead_letters();
        let refused = letters.replay(1).await;
        assert!(
            matches!(refused, Err(AdminError::NeedsForce { .. })),
            "{refused:?}"
        );
        letters.force_replay(1).await.unwrap();
        sandbox.until_count(1, "ledger").await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_invalid_copy_does_not_overwrite_an_unknown_reason_or_status() {
        let sandbox = Db::fresh(4).await;
        let running = process(&sandbox).register(timed::handler()).start().await;
        for (id, column) in [("m-1", "reason"), ("m-2", "status")] {
            // It has no creation time.
            sandbox.deliver(order(id)).await;
            let later = format!(
                "UPDATE inbox_dead_letters SET {column} = 'later' WHERE message_id = '{id}'"
            );
            sandbox.run(&later).await;
            sandbox.deliver(order(id)).await;
            assert_eq!(
                sandbox
                    .count(&format!("inbox_dead_letters WHERE {column} = 'later'"))
                    .await,
                1
            );
        }
        running.stop().await;
        assert_eq!(sandbox.count("inbox_dead_letters").await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rewriting_a_record_keeps_its_unknown_fields() {
        let sandbox = Db::fresh(4).await;
        let standbys = json!({ "count": 0, "names": [], "zone": "b" });
        let records = format!(
            "INSERT INTO inbox_relay (id, standbys) VALUES (1, '{standbys}');
             INSERT INTO inbox_consumers (consumer_name, id_rules, standbys) VALUES ('billing', '[]', '{standbys}')"
        );
        sandbox.run(&records).await;
        let inbox = Inbox::builder(sandbox.lazy_pool(10)).source("billing", SourceConfig::local());
        inbox
            .relay(sandbox.broker.clone())
            .register(stored::handler())
            .build()
            .await
            .unwrap();

        let read = async |select| sandbox.texts(select).await[0].parse::<Value>().unwrap();
        assert_eq!(read("SELECT standbys FROM inbox_relay").await, standbys);
        assert_eq!(read("SELECT standbys FROM inbox_consumers").await, standbys);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_id_rule_with_an_unknown_part_is_a_changed_rule() {
        let sandbox = Db::fresh(4).await;
        let build = || process(&sandbox).register(inline::handler()).build();
        build().await.unwrap();
        let later = r#"UPDATE inbox_consumers SET id_rules = replace(id_rules, '"id":', '"fold_case":true,"id":')"#;
        sandbox.run(later).await;
        let error = build().await.unwrap_err().to_string();
        assert!(
            error.contains("have changed") && error.contains("fold_case=true"),
            "{error}"
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_time_that_other_code_has_written_stops_neither_a_duplicate_nor_the_relay() {
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Sqlite>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Sqlite, order, id, tx);
        Ok(())
    }
    let sandbox = Sqlite::fresh(8).await;
    let rows = "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at)
        VALUES ('imported', 'billing', 'unknown');
        INSERT INTO inbox_outbox (message_id, destination, payload, created_at)
        VALUES ('malformed', 'charges', '', '2027-01-01 16:00:00.1 +0000 UTC');
        INSERT INTO inbox_outbox (message_id, destination, payload) VALUES ('good', 'charges', '')";
    sandbox.run(rows).await;
    let inbox = sandbox.inbox().fast_polls().relay(ELSEWHERE.clone());
    let running = inbox.register(charge::handler()).start().await;
    sandbox.deliver(order("imported")).await;
    for status in ["sent", "dead"] {
        sandbox
            .until_count(1, &format!("inbox_outbox WHERE status = '{status}'"))
            .await;
    }
    Box::pin(sandbox.admin().await.status()).await.unwrap();
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 0);
}
