//! A different payload with a processed id is a duplicate, and can optionally be dead-lettered as a collision. It is
//! never processed automatically, and the original stays processed.

use std::sync::Arc;

use inbox_guarantees::dispatch::{InBatches, Shared};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, all_acked, bill, on_each_database_tiered,
    order,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::Disposition;
use inbox_runtime::admin::{Filter, ReplayOutcome};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, InboxDatabase, MessageId, State, Tx, inbox_handler,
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
    keep: bool,
    messages: impl IntoIterator<Item = Envelope>,
) {
    let broker = MemoryBroker::new();
    for message in messages {
        broker.publish("orders", message);
    }
    let builder = sandbox
        .builder()
        .source("orders", broker.queue("orders"))
        .concurrency(1)
        .fast_polls()
        .prefetch(32);
    let builder = if keep {
        builder.dead_letter_collisions()
    } else {
        builder
    };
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
                entry.failure.contains("different payload"),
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
    async fn a_different_payload_with_a_processed_id_is_dead_lettered_if_configured() {
        for dispatch in Dispatch::ALL {
            let register = || (dispatch, charge::handler());
            let sandbox = Db::fresh(10).await;
            deliver(
                &sandbox,
                register(),
                true,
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
            deliver(&sandbox, register(), true, mixed).await;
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
            deliver(&sandbox, register(), true, known).await;
            let all = ["m-1:7", "m-1:8", "m-2:7", "m-3:7", "m-4:7"];
            assert_eq!(kept(&sandbox).await, all, "{dispatch:?}");
            for number in 1..=7 {
                sandbox.assert_stored_once(&format!("m-{number}")).await;
            }
            assert_eq!(sandbox.balance("acc-1").await, 700, "{dispatch:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_different_payload_is_a_duplicate_by_default() {
        for dispatch in Dispatch::ALL {
            let register = || (dispatch, charge::handler());
            let sandbox = Db::fresh(10).await;
            deliver(&sandbox, register(), false, [order("m-1"), order("m-2")]).await;
            let mixed = [other("m-1", 7), order("m-3"), other("m-2", 7), order("m-1")];
            deliver(&sandbox, register(), false, mixed).await;
            deliver(
                &sandbox,
                register(),
                false,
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
                true,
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
                true,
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
        deliver(&sandbox, register(), true, [order("m-1")]).await;
        deliver(
            &sandbox,
            register(),
            true,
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
        deliver(&sandbox, register(), true, [other("m-1", 7)]).await;
        assert_eq!(
            sandbox.ledger_rows("m-1").await,
            2,
            "the other collision does not hold it back"
        );
        assert_eq!(kept(&sandbox).await, ["m-1:8"]);
        // The id now belongs to the replayed payload.
        deliver(&sandbox, register(), true, [order("m-1"), other("m-1", 7)]).await;
        assert_eq!(kept(&sandbox).await, ["m-1:100", "m-1:8"]);
        assert_eq!(sandbox.ledger_rows("m-1").await, 2);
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
            .dead_letter_collisions()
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

/// A pool of another process.
struct Elsewhere<Db: TestDatabase>(sqlx::Pool<Db>);
