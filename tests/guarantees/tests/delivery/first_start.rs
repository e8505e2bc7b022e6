//! The first start reports everything that is wrong with a foreign format, and one line accepts the correction.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, accept_ids, bill, from_orders,
    on_each_database, order, with_offered_lines,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::Filter;
use inbox_runtime::config::BuildError;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Outcome, Place, SourceConfig, Tx,
    inbox_handler,
};
#[cfg(feature = "servers")]
use sqlx::Postgres;
use sqlx::Sqlite;

fn foreign(id: &str) -> Envelope {
    Envelope::new(order("").payload)
        .header("x-event", "OrderPlaced")
        .header("x-id", id.to_owned())
}

async fn refusal<Db: TestDatabase>(builder: InboxBuilder<Db>) -> BuildError {
    builder.build().await.unwrap_err()
}

/// Adds the line that a start without it offers.
async fn accepting<Db: TestDatabase>(builder: impl Fn() -> InboxBuilder<Db>) -> InboxBuilder<Db> {
    with_offered_lines(builder(), &refusal(builder()).await)
}

#[inbox_handler(
    consumer = "billing",
    on = "OrderPlaced",
    mode = "stored",
    created_at = "payload:/at",
    order_by = "header:x-account",
    not_before = "header:x-id"
)]
async fn demanding(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn an_unroutable_message_reports_all_its_problems_and_only_the_names_that_it_has() {
    let sandbox = Sqlite::fresh(6).await;
    let inbox = sandbox
        .inbox()
        .tenant(Place::header("x-tenant"))
        .register(demanding::handler());
    let inbox = inbox.build().await.unwrap();
    let message = foreign("hush").broker_id("1");
    let outcome = inbox.process(from_orders(message.clone())).await.unwrap();
    let _running = Running::start(inbox);
    sandbox.deliver(message.header("x-optional", "hush")).await;

    let texts = sandbox.dead_letter_texts().await;
    assert_eq!(outcome, Outcome::Unroutable(texts[0].clone()));
    for says in [
        "has no type",
        ".message_type(place)",
        "the tenant cannot be read",
        "the message id is missing",
        "`\"broker_id\"`",
        "the creation time from `payload:/at` is missing",
        "no ordering key",
        "`header:x-id` is neither an RFC 3339 time",
        "`x-event`, `x-id`, `x-optional`",
        "`/account`, `/amount`",
    ] {
        assert!(texts[1].contains(says), "{says}: {}", texts[1]);
    }
    assert!(
        !texts[1].contains("hush") && !texts[1].contains("acc-1"),
        "{}",
        texts[1]
    );
    let admin = sandbox.admin().await;
    let causes = admin
        .dead_letters()
        .causes(&Filter::new().all_consumers())
        .await;
    assert_eq!(causes.unwrap().len(), 1, "names are not part of a cause");
}

#[inbox_handler(consumer = "billing")]
async fn nothing(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_line_that_is_left_behind_accepts_no_later_change() {
    let sandbox = Sqlite::fresh(6).await;
    let reading = |header| {
        let source = SourceConfig::without_broker().id(Place::header(header));
        let builder = sandbox.builder().source("orders", source);
        builder.register(nothing::handler())
    };
    reading("x-a").build().await.unwrap();
    let offer = refusal(reading("x-b")).await;
    let with_line = |header| with_offered_lines(reading(header), &offer);
    refusal(with_line("x-c")).await;
    for _restart in 0..2 {
        with_line("x-b").build().await.unwrap();
    }
    refusal(with_line("x-c")).await;

    // The replaced rules are gone, so a rollback is a change too. After that, so is the same deploy.
    refusal(with_line("x-a")).await;
    accepting(|| reading("x-a")).await.build().await.unwrap();
    refusal(with_line("x-b")).await;

    // An operator's acceptance goes with the rules that a line replaces.
    accept_ids(&sandbox.admin().await, &refusal(reading("x-c")).await).await;
    reading("x-c").build().await.unwrap();
    accepting(|| reading("x-d")).await.build().await.unwrap();
    refusal(reading("x-c")).await;
}

#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn the_line_is_refused_if_a_message_is_claimed_while_its_start_waits_for_the_record() {
    let sandbox = Postgres::fresh(10).await;
    let reading = |header| {
        let source = SourceConfig::without_broker().id(Place::header(header));
        let builder = sandbox.builder().source("orders", source);
        builder.register(nothing_on_postgres::handler())
    };
    let old = reading("x-id").build().await.unwrap();
    let new = accepting(|| reading("x-other")).await;
    let mut tx = sandbox.pool.begin().await.unwrap();
    let lock = sqlx::query("SELECT 1 FROM inbox_consumers FOR SHARE");
    lock.execute(&mut *tx).await.unwrap();
    let starting = tokio::spawn(new.claim_timeout(Duration::from_secs(20)).build());
    let waiting = "pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database() \
        AND pg_blocking_pids(pid) && ARRAY (SELECT pid FROM pg_locks WHERE relation = 'inbox_consumers'::regclass)";
    sandbox.until_count(1, waiting).await;

    let outcome = old.process(from_orders(foreign("m-1"))).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed);
    tx.commit().await.unwrap();
    let refused = starting.await.unwrap().unwrap_err().to_string();
    assert!(refused.contains("inbox consumers accept-ids"), "{refused}");
}

#[cfg(feature = "servers")]
#[inbox_handler(consumer = "billing")]
async fn nothing_on_postgres(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
) -> Result<(), HandlerError> {
    Ok(())
}

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    fn reading(sandbox: &Sandbox<Db>, id: Place) -> InboxBuilder<Db> {
        let source = SourceConfig::new(sandbox.broker.queue("orders"));
        let source = source.id(id).message_type(Place::header("x-event"));
        let builder = Inbox::builder(sandbox.pool.clone()).source("orders", source);
        builder.register(charge::handler()).fast_polls()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_offered_line_corrects_a_wrong_guess_once_its_process_has_stopped() {
        let sandbox = Db::fresh(10).await;
        let (wrong, right) = (
            || reading(&sandbox, Place::IdProperty),
            || reading(&sandbox, Place::header("x-id")),
        );
        let running = wrong()
            .report_interval(Duration::from_millis(100))
            .start()
            .await;
        sandbox.deliver(foreign("m-1")).await;
        sandbox
            .until_count(1, "inbox_reports WHERE kind = 'process'")
            .await;
        let refused = refusal(accepting(right).await).await.to_string();
        assert!(refused.contains("is running with the"), "{refused}");
        running.stop().await;

        let running = accepting(right).await.concurrency(1).start().await;
        let ids = ["m-2", "m-3", "m-4"];
        ids.into_iter().for_each(|id| sandbox.publish(foreign(id)));
        sandbox.until_acked().await;
        sandbox
            .admin()
            .await
            .dead_letters()
            .replay(1)
            .await
            .unwrap();
        sandbox.until_count(4, "ledger").await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-2", "m-3", "m-4", "m-1"]);
    }

    #[tokio::test]
    async fn the_line_is_neither_offered_nor_accepted_once_a_row_has_an_id() {
        let sandbox = Db::fresh(10).await;
        reading(&sandbox, Place::IdProperty).build().await.unwrap();
        let changed = || reading(&sandbox, Place::header("x-id"));
        let offer = refusal(changed()).await;
        let now = Db::in_seconds(0);
        let letter = "dead_letters (consumer_name, message_id, entry_key, source, reason, failure, attempts, headers, \
            payload)";
        for (rows, values) in [
            ("processed_messages (consumer_name, message_id)", ""),
            (
                "steps (consumer_name, message_id, step, leased_by, leased_until, written_at)",
                &format!(", 'charge', 'a process', {now}, {now}"),
            ),
            (
                "messages (consumer_name, message_id, source, headers, payload)",
                ", 'orders', '{}', ''",
            ),
            (letter, ", 'k', 'orders', 'rejected', '', 1, '{}', ''"),
        ] {
            let table = rows.split(' ').next().unwrap();
            let insert = format!("INSERT INTO inbox_{rows} VALUES ('billing', 'm-1'{values})");
            sandbox.run(&insert).await;
            let refused = refusal(with_offered_lines(changed(), &offer)).await;
            assert!(!refused.to_string().contains(".accept_ids("), "{refused}");

            let neighbor = format!("UPDATE inbox_{table} SET consumer_name = 'audit'");
            sandbox.run(&neighbor).await;
            assert_eq!(refusal(changed()).await, offer, "{table}");
        }
        // The purge has removed claims.
        let purged = format!("UPDATE inbox_consumers SET watermark = {now}");
        sandbox.run(&purged).await;
        refusal(with_offered_lines(changed(), &offer)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replayed_dead_letters_keep_the_order_of_their_sources_key() {
        let sandbox = Db::fresh(10).await;
        let ids = Vec::from_iter((1..=30).map(|n| format!("m-{n}")));
        let running = reading(&sandbox, Place::IdProperty).start().await;
        for id in &ids {
            sandbox.deliver(foreign(id).key("acc-1")).await;
        }
        running.stop().await;
        let (letters, all) = (
            sandbox.admin().await.dead_letters(),
            Filter::new().all_consumers(),
        );
        letters.replay_all(&all, drop).await.unwrap();

        let by_key = Capabilities::new().orders_by_key(true);
        let source = SourceConfig::new(sandbox.broker.queue("orders").with_capabilities(by_key));
        let source = source
            .id(Place::header("x-id"))
            .message_type(Place::header("x-event"));
        let offer = refusal(reading(&sandbox, Place::header("x-id"))).await;
        let inbox = with_offered_lines(sandbox.builder(), &offer).source("orders", source);
        let _running = inbox.register(charge::handler()).fast_polls().start().await;
        sandbox.until_count(30, "ledger").await;
        assert_eq!(sandbox.ledger().await, ids);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn migrating_on_start_works_after_a_schema_only_dump() {
        let sandbox = Db::fresh(10).await;
        sandbox
            .run("DELETE FROM _inbox_migrations; DELETE FROM inbox_namespace")
            .await;
        let inbox = reading(&sandbox, Place::header("x-id")).migrate_on_start();
        let _running = inbox.start().await;
        sandbox.deliver(foreign("m-1")).await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.count("_inbox_migrations").await, 1);
    }
);
