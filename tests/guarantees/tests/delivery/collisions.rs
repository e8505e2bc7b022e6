//! Only a proven copy is dropped. Another message with a known id is never applied, and becomes a dead letter.

use std::sync::Arc;
use std::time::Duration;

use inbox_guarantees::dispatch::{InBatches, Shared};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, accept_ids, all_acked, bill, from_orders,
    on_each_database_tiered, order,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::{Capabilities, Disposition};
use inbox_runtime::admin::{AdminError, DeadLetterReason, Filter, ReplayOutcome};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, InboxDatabase, MessageId, SourceConfig, State, Tx,
    inbox_handler,
};

/// Returns a different message with the id of an order.
fn other(id: &str, amount: u32) -> Envelope {
    Envelope::new(format!(r#"{{"account":"acc-1","amount":{amount}}}"#))
        .id(id)
        .message_type("OrderPlaced")
}

#[derive(Debug, Clone, Copy)]
enum Dispatch {
    Alone,
    Shared,
    Batch,
}

impl Dispatch {
    const ALL: [Self; 3] = [Self::Alone, Self::Shared, Self::Batch];

    fn register<H: Handler<Db: InboxDatabase>>(
        self,
        builder: InboxBuilder<H::Db>,
        handler: H,
    ) -> InboxBuilder<H::Db> {
        match self {
            Self::Alone => builder.register(handler),
            Self::Shared => builder.register(Shared(handler)),
            Self::Batch => builder.register(InBatches(handler)),
        }
    }
}

/// Delivers a backlog to one worker.
async fn deliver<H: Handler<Db = Db>, Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    (dispatch, handler): (Dispatch, H),
    retries_vary: bool,
    messages: impl IntoIterator<Item = Envelope>,
) {
    let broker = MemoryBroker::new();
    for message in messages {
        broker.publish("orders", message);
    }
    let builder = sandbox
        .builder()
        .source(
            "orders",
            SourceConfig::new(broker.queue("orders")).retries_vary(retries_vary),
        )
        .concurrency(1)
        .fast_polls()
        .prefetch(32);
    let builder = dispatch.register(builder, handler);
    let running = builder.start().await;
    all_acked(&broker).await;
    sandbox.until_count(0, "inbox_messages").await;
    running.stop().await;
    let settled = broker.settled();
    assert!(
        settled
            .iter()
            .all(|one| one.disposition == Disposition::Ack),
        "{settled:?}"
    );
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    /// Returns `id:amount` for each dead-lettered collision.
    async fn kept(sandbox: &Sandbox<Db>) -> Vec<String> {
        let letters = sandbox.admin().await.dead_letters();
        let mut kept = Vec::new();
        for entry in letters.list(&Filter::new()).await.unwrap().entries {
            assert_eq!(
                (entry.reason.as_str(), entry.consumer.as_deref()),
                ("collision", Some("billing"))
            );
            assert!(
                entry.failure.contains("different payload")
                    && entry.failure.contains("`inbox dead-letters show ID`"),
                "{}",
                entry.failure
            );
            let shown = letters.get(entry.id).await.unwrap();
            let order: OrderPlaced = serde_json::from_slice(&shown.payload).unwrap();
            kept.push(format!("{}:{}", entry.message_id.unwrap(), order.amount));
        }
        kept.sort();
        kept
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_different_payload_with_a_processed_id_is_dead_lettered() {
        for dispatch in Dispatch::ALL {
            let register = || (dispatch, charge::handler());
            let sandbox = Db::fresh(10).await;
            deliver(
                &sandbox,
                register(),
                false,
                (1..=4).map(|number| order(&format!("m-{number}"))),
            )
            .await;
            // Mixed with new messages and true duplicates.
            let mixed = [
                order("m-5"),
                other("m-1", 7),
                order("m-2"),
                other("m-3", 7),
                order("m-6"),
                other("m-1", 8),
                other("m-1", 7),
                order("m-5"),
                order("m-7"),
            ];
            deliver(&sandbox, register(), false, mixed).await;
            assert_eq!(
                kept(&sandbox).await,
                ["m-1:7", "m-1:8", "m-3:7"],
                "{dispatch:?}"
            );
            // Mixed with duplicates only.
            let known = [
                order("m-1"),
                other("m-2", 7),
                order("m-3"),
                other("m-1", 7),
                other("m-4", 7),
                order("m-5"),
            ];
            deliver(&sandbox, register(), false, known).await;
            let all = ["m-1:7", "m-1:8", "m-2:7", "m-3:7", "m-4:7"];
            assert_eq!(kept(&sandbox).await, all, "{dispatch:?}");
            for number in 1..=7 {
                sandbox.assert_stored_once(&format!("m-{number}")).await;
            }
            assert_eq!(sandbox.balance("acc-1").await, 700, "{dispatch:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_different_payload_is_a_duplicate_if_retries_vary() {
        for dispatch in Dispatch::ALL {
            let register = || (dispatch, charge::handler());
            let sandbox = Db::fresh(10).await;
            deliver(&sandbox, register(), true, [order("m-1"), order("m-2")]).await;
            let mixed = [other("m-1", 7), order("m-3"), other("m-2", 7), order("m-1")];
            deliver(&sandbox, register(), true, mixed).await;
            deliver(
                &sandbox,
                register(),
                true,
                [other("m-1", 7), other("m-2", 8)],
            )
            .await;
            assert!(sandbox.dead_letters().await.is_empty(), "{dispatch:?}");
            assert_eq!(sandbox.balance("acc-1").await, 300, "{dispatch:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_claim_without_a_hash_or_with_one_of_another_length_collides_with_nothing() {
        for dispatch in Dispatch::ALL {
            let register = || (dispatch, charge::handler());
            let sandbox = Db::fresh(10).await;
            deliver(
                &sandbox,
                register(),
                false,
                [order("m-1"), order("m-2"), order("m-3")],
            )
            .await;
            let later = if <Db as sqlx::Database>::NAME == "PostgreSQL" {
                "'\\x0201'"
            } else {
                "x'0201'"
            };
            let sql = format!(
                "UPDATE inbox_processed_messages SET payload_hash = NULL WHERE message_id = 'm-1'; \
                     UPDATE inbox_processed_messages SET payload_hash = {later} WHERE message_id = 'm-2'"
            );
            sandbox.run(&sql).await;
            deliver(
                &sandbox,
                register(),
                false,
                [other("m-1", 7), other("m-2", 7), other("m-3", 7)],
            )
            .await;
            assert_eq!(kept(&sandbox).await, ["m-3:7"], "{dispatch:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_lettered_collision_blocks_nothing_and_reopens_on_redelivery() {
        let sandbox = Db::fresh(10).await;
        let register = || (Dispatch::Alone, charge::handler());
        deliver(&sandbox, register(), false, [order("m-1")]).await;
        deliver(
            &sandbox,
            register(),
            false,
            [other("m-1", 7), other("m-1", 8)],
        )
        .await;
        let letters = sandbox.admin().await.dead_letters();
        let entry = letters
            .list(&Filter::new())
            .await
            .unwrap()
            .entries
            .remove(1);
        assert_eq!(
            letters.force_replay(entry.id).await.unwrap(),
            ReplayOutcome::Queued
        );
        assert_eq!(kept(&sandbox).await, ["m-1:8"]);
        deliver(&sandbox, register(), false, [other("m-1", 7)]).await;
        assert_eq!(
            sandbox.ledger_rows("m-1").await,
            2,
            "the other collision does not hold it back"
        );
        assert_eq!(kept(&sandbox).await, ["m-1:8"]);
        // Both messages that have run are still recognized.
        deliver(&sandbox, register(), false, [order("m-1"), other("m-1", 7)]).await;
        assert_eq!(kept(&sandbox).await, ["m-1:8"]);
        assert_eq!(sandbox.ledger_rows("m-1").await, 2);
    }

    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if order.amount < 0 {
            return Err(HandlerError::reject("negative"));
        }
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing")]
    async fn inline(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if order.amount < 0 {
            return Err(HandlerError::reject("negative"));
        }
        bill!(Db, order, id, tx);
        Ok(())
    }

    /// Returns an inbox for the source `orders`, which reads its ids from `place`.
    fn reading(sandbox: &Sandbox<Db>, place: &'static str, is_stored: bool) -> InboxBuilder<Db> {
        let source = SourceConfig::new(sandbox.broker.queue("orders")).id(place);
        let builder = sandbox.builder().source("orders", source).fast_polls();
        match is_stored {
            true => builder.register(stored::handler()),
            false => builder.register(inline::handler()),
        }
    }

    async fn until_idle(sandbox: &Sandbox<Db>) {
        sandbox.until_acked().await;
        let unfinished = "inbox_messages WHERE status NOT IN ('done', 'dead')";
        sandbox.until_count(0, unfinished).await;
    }

    /// Returns `reason type` for each open dead letter.
    async fn open_letters(sandbox: &Sandbox<Db>) -> Vec<String> {
        let select = "SELECT concat_ws(' ', reason, message_type) FROM inbox_dead_letters WHERE status = 'open'";
        let mut letters = sandbox.texts(select).await;
        letters.sort();
        letters
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn another_type_is_another_message_even_with_an_equal_payload() {
        for (is_stored, amount) in [(false, 1), (true, 1), (false, -1), (true, -1)] {
            let sandbox = Db::fresh(10).await;
            let running = reading(&sandbox, "property", is_stored).start().await;
            let thin =
                || Envelope::new(format!(r#"{{"account":"acc-1","amount":{amount}}}"#)).id("7");
            let deliver = async |types: &[&'static str]| {
                for &name in types {
                    sandbox.publish(thin().message_type(name));
                    until_idle(&sandbox).await;
                }
            };
            deliver(&["Paid", "Refunded", "Paid", "refunded", "Refunded"]).await;
            let (reason, first) = match amount {
                1 => ("collision", None),
                _ => ("blocked", Some("rejected Paid".to_owned())),
            };
            let expected = |types: [&str; 2]| {
                let later = types.map(|name| format!("{reason} {name}"));
                Vec::from_iter(later.into_iter().chain(first.clone()))
            };
            assert_eq!(
                open_letters(&sandbox).await,
                expected(["Refunded", "refunded"])
            );

            // A discard covers only the copies of its own type.
            let letters = sandbox.admin().await.dead_letters();
            let mut later = letters.list(&Filter::new()).await.unwrap().entries;
            later.retain(|it| it.message_type.as_deref() != Some("Paid"));
            for entry in later {
                letters.discard(entry.id).await.unwrap();
            }
            deliver(&["Refunded", "REFUNDED", "Voided"]).await;
            assert_eq!(
                open_letters(&sandbox).await,
                expected(["REFUNDED", "Voided"])
            );
            if amount == 1 {
                sandbox.deliver(thin()).await;
                assert_eq!(
                    open_letters(&sandbox).await.len(),
                    2,
                    "a missing type is not another one"
                );
            }
            running.stop().await;
            assert_eq!(sandbox.ledger_total().await, amount.max(0));
        }
    }

    #[inbox_handler(consumer = "billing")]
    async fn parking(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if order.amount == 0 {
            return Err(HandlerError::retry_after(
                Duration::from_hours(1),
                "not yet",
            ));
        }
        inline(order, tx, id).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn varying_retries_forgive_no_other_type_whatever_became_of_the_first_message() {
        // The first message is processed, parked, dead-lettered or discarded.
        for (is_stored, amount) in [
            (false, 1),
            (true, 1),
            (false, 0),
            (false, -1),
            (true, -1),
            (false, -2),
            (true, -2),
        ] {
            let sandbox = Db::fresh(10).await;
            let source = SourceConfig::new(
                sandbox
                    .broker
                    .queue("orders")
                    .with_capabilities(Capabilities::new()),
            );
            let builder = sandbox
                .builder()
                .source("orders", source.retries_vary(true))
                .fast_polls();
            let running = match is_stored {
                true => builder.register(stored::handler()).start().await,
                false => builder.register(parking::handler()).start().await,
            };
            let deliver = async |message_type: Option<&str>, sent_at: u8| {
                let body =
                    format!(r#"{{"account":"acc-1","amount":{amount},"sent_at":{sent_at}}}"#);
                let message = message_type
                    .into_iter()
                    .fold(Envelope::new(body).id("7"), Envelope::message_type);
                sandbox.broker.publish_redelivered("orders", message);
                sandbox.until_acked().await;
                let unfinished = "inbox_messages WHERE status NOT IN ('done', 'dead')";
                sandbox.until_count((amount == 0).into(), unfinished).await;
            };
            deliver(Some("Received"), 1).await;
            let letters = sandbox.admin().await.dead_letters();
            if amount == -2 {
                letters
                    .discard_all(&Filter::new().all_consumers(), drop)
                    .await
                    .unwrap();
            }
            for (message_type, sent_at) in [(Some("Received"), 2), (None, 3), (Some("Placed"), 4)] {
                deliver(message_type, sent_at).await;
            }
            running.stop().await;

            let expected: &[_] = match amount {
                0.. => &["collision Placed"],
                -1 => &["blocked Placed", "rejected Received"],
                _ => &["blocked Placed"],
            };
            assert_eq!(
                open_letters(&sandbox).await,
                expected,
                "{is_stored} {amount}"
            );
            let advice = &letters.list(&Filter::new()).await.unwrap().entries[0].failure;
            assert!(
                advice.contains("different type") && !advice.contains("retries_vary"),
                "{advice}"
            );
            assert_eq!(sandbox.ledger_total().await, amount.max(0));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn process_keeps_a_collision_unless_only_the_payload_of_a_varying_source_differs() {
        let refund = || order("m-1").message_type("OrderRefunded");
        for (retries_vary, second, expected) in [
            (false, other("m-1", 7), &["collision"][..]),
            (true, other("m-1", 7), &[]),
            (true, refund(), &["collision"]),
        ] {
            let sandbox = Db::fresh(10).await;
            let source = SourceConfig::without_broker().retries_vary(retries_vary);
            let builder = sandbox.builder().source("orders", source);
            let inbox = builder.register(charge::handler()).build().await.unwrap();
            for message in [order("m-1"), second] {
                let _ = inbox.process(from_orders(message)).await.unwrap();
            }
            assert_eq!(sandbox.dead_letters().await, expected);
            assert_eq!(inbox.monitor().total().collisions, 1);
            sandbox.assert_stored_once("m-1").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_bulk_replay_never_runs_a_message_whose_id_is_still_taken() {
        for is_stored in [false, true] {
            let sandbox = Db::fresh(10).await;
            let admin = sandbox.admin().await;
            let running = reading(&sandbox, "property", is_stored).start().await;
            for message in [order("m-1"), other("m-1", 7)] {
                sandbox.publish(message);
                until_idle(&sandbox).await;
            }
            running.stop().await;

            let (letters, billing) = (admin.dead_letters(), Filter::new().consumer("billing"));
            let id = letters.list(&billing).await.unwrap().entries[0].id;
            let collisions = billing.clone().reason(DeadLetterReason::Collision);
            let report = letters.force_replay_all(&collisions, drop).await.unwrap();
            assert_eq!(report.changed, 1);
            assert_eq!(
                letters.force_replay(id).await.unwrap(),
                ReplayOutcome::AlreadyQueued
            );
            // The dead letter is closed now, and its claim must stay all the same.
            let long_ago = Db::in_seconds(-100 * 24 * 3600);
            let backdate = format!("UPDATE inbox_processed_messages SET received_at = {long_ago}");
            sandbox.run(&backdate).await;
            admin.purge(&billing, drop).await.unwrap();
            assert_eq!(sandbox.claims("m-1").await, 1);

            let running = reading(&sandbox, "property", is_stored).start().await;
            until_idle(&sandbox).await;
            running.stop().await;
            assert_eq!(kept(&sandbox).await, ["m-1:7"]);
            assert_eq!(sandbox.balance("acc-1").await, 100);

            sandbox
                .run("UPDATE inbox_dead_letters SET reason = 'handler_committed'")
                .await;
            let report = letters.force_replay_all(&billing, drop).await.unwrap();
            let [(_, error @ AdminError::NeedsForce { .. })] = &report.errors[..] else {
                panic!("{report:?}");
            };
            assert!(
                error.to_string().contains(&format!("replay {id} --force")),
                "{error}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn copies_of_both_messages_are_recognized_after_a_forced_collision() {
        for is_stored in [false, true] {
            let sandbox = Db::fresh(10).await;
            let letters = sandbox.admin().await.dead_letters();
            let running = reading(&sandbox, "property", is_stored).start().await;
            for is_forced in [false, true] {
                if is_forced {
                    let id = letters.list(&Filter::new()).await.unwrap().entries[0].id;
                    letters.force_replay(id).await.unwrap();
                    sandbox.until_count(2, "ledger").await;
                }
                for message in [order("m-1"), other("m-1", 7)] {
                    sandbox.publish(message);
                    until_idle(&sandbox).await;
                }
            }
            running.stop().await;
            assert_eq!(open_letters(&sandbox).await, [""; 0]);
            assert_eq!(sandbox.balance("acc-1").await, 107);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_letter_is_not_called_processed_because_another_message_has_claimed_its_id() {
        let sandbox = Db::fresh(10).await;
        let admin = sandbox.admin().await;
        let running = reading(&sandbox, "payload:/account", false).start().await;
        for message in [order("m-1"), other("m-2", 7)] {
            sandbox.deliver(message).await;
        }
        // This is what remains if m-2 was parked, overtaken by m-1, and then canceled.
        let cancel = "UPDATE inbox_dead_letters SET reason = 'canceled'";
        sandbox.run(cancel).await;
        running.stop().await;

        let corrected = || reading(&sandbox, "property", false);
        accept_ids(&admin, &corrected().build().await.unwrap_err()).await;
        let (letters, billing) = (admin.dead_letters(), Filter::new().consumer("billing"));
        let id = letters.list(&billing).await.unwrap().entries[0].id;
        let report = letters.force_replay_all(&billing, drop).await.unwrap();
        assert_eq!(report.to_string(), "0 changed, 0 skipped, 1 failed");
        let canceled = billing.reason(DeadLetterReason::Canceled);
        let report = letters.force_replay_all(&canceled, drop).await;
        assert_eq!(
            report.unwrap().to_string(),
            "1 changed, 0 skipped, 0 failed"
        );
        // This would run it under its old id as well.
        let forced = letters.force_replay(id).await.unwrap();
        assert_eq!(forced, ReplayOutcome::AlreadyQueued);

        let running = corrected().start().await;
        until_idle(&sandbox).await;
        running.stop().await;
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(sandbox.balance("acc-1").await, 107);
    }

    /// Fails while another process waits to claim a different payload with the same id, which it then processes.
    #[inbox_handler(consumer = "billing", timeout = "50s", max_attempts = 3)]
    async fn fail_before_another(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(elsewhere): State<Arc<Elsewhere<Db>>>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        let mut session = elsewhere.0.acquire().await?;
        tokio::spawn(async move {
            let hash = if <Db as sqlx::Database>::NAME == "PostgreSQL" {
                "'\\x01020304050607ff'"
            } else {
                "x'01020304050607ff'"
            };
            let claim = format!(
                "INSERT INTO inbox_processed_messages (message_id, consumer_name, payload_hash) VALUES ('m-1', 'billing', {hash})"
            );
            sqlx::raw_sql(sqlx::AssertSqlSafe(claim))
                .execute(&mut *session)
                .await
                .unwrap();
        });
        Db::until_one_waits(&elsewhere.0).await;
        Err("it fails".into())
    }

    /// The failure path must also compare payloads when it finds that the id was processed in the meantime.
    #[tokio::test(flavor = "multi_thread")]
    async fn another_payload_that_was_processed_while_this_one_failed_is_a_collision() {
        let sandbox = Db::fresh(10).await;
        let running = sandbox
            .inbox()
            .register(fail_before_another::handler())
            .state(Arc::new(Elsewhere(sandbox.another_pool(2).await)))
            .concurrency(1)
            // On SQLite, the other process may get the lock only after the failure. The retry must not be parked then.
            .fast_retries()
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(kept(&sandbox).await, ["m-1:100"]);
        assert_eq!(
            (sandbox.claims("m-1").await, sandbox.ledger_total().await),
            (1, 0)
        );
    }
);

#[tokio::test]
async fn a_source_whose_retries_vary_cannot_be_identified_by_its_payload() {
    let source = SourceConfig::without_broker()
        .id("payload_hash")
        .retries_vary(true);
    let builder = sqlx::Sqlite::fresh(2)
        .await
        .builder()
        .source("orders", source);
    let error = builder.build().await.unwrap_err().to_string();
    assert!(error.contains("retries vary"), "{error}");
}

/// A pool of another process.
struct Elsewhere<Db: TestDatabase>(sqlx::Pool<Db>);
