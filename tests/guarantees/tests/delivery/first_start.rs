//! The first start reports everything that is wrong with a foreign format, and the correction simply starts.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, EventLog, FORMAT, OrderPlaced, Running, Sandbox, TestDatabase, accept_ids,
    bill, from_orders, on_each_database, order,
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

/// Asserts that the start needs the operator's command, and says why.
async fn assert_refused<Db: TestDatabase>(builder: InboxBuilder<Db>, says: &str) {
    let refused = refusal(builder).await.to_string();
    let has_command = refused.contains("inbox consumers accept-ids billing ");
    assert!(has_command && refused.contains(says), "{says}: {refused}");
}

const USED: &str = "a message that it has processed";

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

/// Returns an inbox for `process`, whose ids are in this header.
fn direct<Db: TestDatabase>(sandbox: &Sandbox<Db>, header: &'static str) -> InboxBuilder<Db> {
    let source = SourceConfig::without_broker().id(Place::header(header));
    let builder = sandbox.builder().source("orders", source);
    builder.claim_timeout(Duration::from_secs(20))
}

#[tokio::test]
async fn rules_that_were_replaced_cannot_return_once_the_new_ones_are_used() {
    let sandbox = Sqlite::fresh(6).await;
    let reading = |header| direct(&sandbox, header).register(nothing::handler());
    reading("x-a").build().await.unwrap();
    let unseen = refusal(reading("x-b").report_interval(None)).await;
    accept_ids(&sandbox.admin().await, &unseen).await;
    reading("x-b").build().await.unwrap();

    let (log, _guard) = EventLog::of_thread();
    let inbox = reading("x-id").build().await.unwrap();
    assert_eq!(log.text().matches("replaced id rules").count(), 1);
    let outcome = inbox.process(from_orders(foreign("m-1"))).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed);
    assert_refused(reading("x-a"), USED).await;
    assert_refused(reading("x-b"), USED).await;
    reading("x-id").build().await.unwrap();
}

/// Starts the builds, and returns once they all wait for the record, which the transaction has locked.
#[cfg(feature = "servers")]
async fn waiting_for_the_record<const N: usize>(
    sandbox: &Sandbox<Postgres>,
    headers: [&'static str; N],
) -> (
    sqlx::Transaction<'static, Postgres>,
    [tokio::task::JoinHandle<Result<Inbox<Postgres>, BuildError>>; N],
) {
    let mut tx = sandbox.pool.begin().await.unwrap();
    let lock = sqlx::query("SELECT 1 FROM inbox_consumers FOR SHARE");
    lock.execute(&mut *tx).await.unwrap();
    let reading = |header| direct(sandbox, header).register(nothing_on_postgres::handler());
    let builds = headers.map(|header| tokio::spawn(reading(header).build()));
    let waiting = "pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database() \
        AND pg_blocking_pids(pid) && ARRAY (SELECT pid FROM pg_locks WHERE relation = 'inbox_consumers'::regclass)";
    sandbox.until_count(N as i64, waiting).await;
    (tx, builds)
}

#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn a_correction_is_refused_if_a_message_is_claimed_while_it_waits_for_the_record() {
    let sandbox = Postgres::fresh(10).await;
    let old = direct(&sandbox, "x-id").register(nothing_on_postgres::handler());
    let old = old.build().await.unwrap();
    let (tx, [starting]) = waiting_for_the_record(&sandbox, ["x-other"]).await;

    let outcome = old.process(from_orders(foreign("m-1"))).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed);
    tx.commit().await.unwrap();
    let refused = starting.await.unwrap().unwrap_err().to_string();
    assert!(refused.contains(USED), "{refused}");
}

#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn corrections_that_start_together_all_succeed_only_if_they_are_equal() {
    let sandbox = Postgres::fresh(10).await;
    let old = direct(&sandbox, "x-a").register(nothing_on_postgres::handler());
    old.build().await.unwrap();
    for (headers, expected) in [(["x-b", "x-b"], 2), (["x-c", "x-d"], 1)] {
        let (tx, builds) = waiting_for_the_record(&sandbox, headers).await;
        tx.commit().await.unwrap();
        let mut started = 0;
        for build in builds {
            match build.await.unwrap() {
                Ok(_) => started += 1,
                Err(error) => assert!(error.to_string().contains("during this start"), "{error}"),
            }
        }
        assert_eq!(started, expected, "{headers:?}");
    }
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

    #[inbox_handler(consumer = "billing", on = "OrderPlaced", mode = "stored")]
    async fn store(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "audit")]
    async fn audit(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "billing")]
    async fn untyped(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "OrderRefunded")]
    async fn refund(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_remedy_for_overlapping_handlers_runs_each_message_once() {
        let sandbox = Db::fresh(10).await;
        let inbox = || reading(&sandbox, Place::header("x-id"));
        let refused = refusal(inbox().register(untyped::handler()))
            .await
            .to_string();
        let (_, remedies) = refused.split_once("; ").unwrap();
        assert!(
            remedies.starts_with("give each its own message types with `on`"),
            "{refused}"
        );
        assert!(
            remedies.ends_with("both would run for every message"),
            "{refused}"
        );

        let running = inbox().register(refund::handler()).start().await;
        sandbox.deliver(foreign("m-1")).await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }

    const REPORTS: &str = "inbox_reports WHERE kind = 'process'";

    #[tokio::test(flavor = "multi_thread")]
    async fn a_corrected_first_guess_starts_once_its_process_has_stopped() {
        let sandbox = Db::fresh(10).await;
        let right = || reading(&sandbox, Place::header("x-id"));
        let running = reading(&sandbox, Place::IdProperty).start().await;
        for id in ["m-1", "m-2", "m-1"] {
            sandbox.deliver(foreign(id)).await;
        }
        sandbox.until_count(1, REPORTS).await;
        assert_refused(right(), "is running the recorded rules; stop it").await;
        running.stop().await;

        let running = right().start().await;
        sandbox.deliver(foreign("m-3")).await;
        let (letters, billing) = (
            sandbox.admin().await.dead_letters(),
            Filter::new().consumer("billing"),
        );
        letters.replay_all(&billing, drop).await.unwrap();
        sandbox.until_count(3, "ledger").await;
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.deliver(foreign("m-2")).await;
        running.stop().await;
        let ids = ["m-1", "m-2", "m-3"].map(str::to_owned);
        sandbox.assert_stored_exactly(ids).await;
        assert_refused(reading(&sandbox, Place::IdProperty), USED).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_worker_without_id_rules_may_keep_running_during_a_correction() {
        let sandbox = Db::fresh(16).await;
        let role = |source: SourceConfig| {
            let source = source.message_type(Place::header("x-event"));
            let builder = sandbox.builder().source("orders", source);
            builder.register(store::handler()).fast_polls()
        };
        let queue = || SourceConfig::new(sandbox.broker.queue("orders"));
        role(queue()).build().await.unwrap();
        let _worker = role(SourceConfig::without_broker()).start().await;
        sandbox.until_count(1, REPORTS).await;

        let _running = role(queue().id(Place::header("x-id"))).start().await;
        sandbox.deliver(foreign("m-1")).await;
        sandbox.until_count(1, "ledger WHERE msg_id = 'm-1'").await;
    }

    #[tokio::test]
    async fn a_correction_needs_the_command_if_the_recorded_rules_may_be_in_use() {
        let sandbox = Db::fresh(10).await;
        let us = || SourceConfig::without_broker().id_scope("us");
        let both = |id| reading(&sandbox, id).source("us", us());
        both(Place::IdProperty).build().await.unwrap();
        let (admin, changed) = (sandbox.admin().await, || both(Place::header("x-id")));
        let record = admin.consumers().await.unwrap();

        assert_refused(changed().report_interval(None), "reports are turned off").await;
        let one_source = reading(&sandbox, Place::header("x-id"));
        assert_refused(one_source, "lacks the source `us`").await;

        let now = Db::in_seconds(0);
        let report = format!(
            "INSERT INTO inbox_reports (kind, name, report, written_at, expires_at) \
             VALUES ('process', 'later', '{{\"next_in\": \"soon\"}}', {now}, {now})"
        );
        sandbox.run(&report).await;
        assert_refused(changed(), "cannot be read").await;
        sandbox.run("DELETE FROM inbox_reports").await;

        let mut tx = sandbox.pool.begin().await.unwrap();
        let lock = sqlx::raw_sql("UPDATE inbox_consumers SET paused_by = 'ada'");
        lock.execute(&mut *tx).await.unwrap();
        let impatient = changed().claim_timeout(Duration::from_millis(100));
        assert_refused(impatient, "the check failed").await;
        tx.rollback().await.unwrap();
        assert_eq!(admin.consumers().await.unwrap(), record);

        sandbox
            .run("UPDATE inbox_consumers SET id_rules = '{'")
            .await;
        assert_refused(changed(), "does not understand the record").await;
    }

    #[tokio::test]
    async fn a_correction_needs_the_command_once_a_row_has_had_an_id() {
        let sandbox = Db::fresh(10).await;
        let inbox = |header| reading(&sandbox, Place::header(header)).register(audit::handler());
        inbox("x-a").build().await.unwrap();
        let admin = sandbox.admin().await;
        let (mut recorded, mut corrected) = ("x-a", "x-b");
        let now = Db::in_seconds(0);
        let letter = "dead_letters (consumer_name, message_id, entry_key, source, reason, failure, attempts, headers, \
            payload)";
        for (rows, values) in [
            ("processed_messages (consumer_name, message_id)", ""),
            (
                "attempts (consumer_name, message_id, attempts, last_failure)",
                ", 1, ''",
            ),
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
            let record = admin.consumers().await.unwrap();
            sandbox.run(&insert).await;
            assert_refused(inbox(corrected), USED).await;
            // The rules of `audit` are unused, but a start that fails replaces nothing.
            assert_eq!(admin.consumers().await.unwrap(), record, "{table}");

            let neighbor = format!("UPDATE inbox_{table} SET consumer_name = 'stock'");
            sandbox.run(&neighbor).await;
            inbox(corrected).build().await.unwrap();
            std::mem::swap(&mut recorded, &mut corrected);
        }
        // The purge has removed claims.
        let purged = format!("UPDATE inbox_consumers SET watermark = {now}");
        sandbox.run(&purged).await;
        assert_refused(inbox(corrected), USED).await;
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
        let inbox = sandbox.builder().source("orders", source);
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
        assert_eq!(sandbox.count("_inbox_migrations").await, FORMAT);
    }
);

#[inbox_handler(consumer = "billing")]
async fn anything(_: serde_json::Value, _: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    Ok(())
}

#[tokio::test]
async fn a_missing_id_is_explained_by_an_array_or_by_malformed_json() {
    let sandbox = Sqlite::fresh(4).await;
    let inbox = sandbox
        .inbox()
        .register(anything::handler())
        .build()
        .await
        .unwrap();
    for (payload, says) in [
        (r#" [{"id": "hush"}]"#, "the payload is an array"),
        ("\u{feff}[]", "the payload is an array"),
        (
            r#"{"id": hush}"#,
            "not valid JSON (expected value at line 1 column 8)",
        ),
        (r#"{"id": "hush"}"#, "set one in the producer"),
    ] {
        let outcome = inbox
            .process(from_orders(Envelope::new(payload)))
            .await
            .unwrap();
        let is_clear = matches!(&outcome, Outcome::Unroutable(why) if why.contains(says) && !why.contains("hush"));
        assert!(is_clear, "{outcome:?}");
    }
}

#[tokio::test]
async fn a_local_source_is_told_to_remove_the_method_that_it_has() {
    let sandbox = Sqlite::fresh(6).await;
    let local = inbox_runtime::SourceConfig::local().without_tenant();
    let inbox = sandbox
        .builder()
        .source("billing", local)
        .register(anything::handler());
    let error = inbox.build().await.unwrap_err().to_string();
    assert!(
        error.contains("remove `.without_tenant()`") && !error.contains("remove `.tenant"),
        "{error}"
    );
}
