//! A handler that runs again publishes the same ids, unless an operator reruns a processed message. Ids and idempotency
//! keys differ between installations.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, eventually, on_each_database, order,
};
use inbox_runtime::admin::{Admin, Filter, Operator, RerunRequest};
use inbox_runtime::extract::{Attempt, IdempotencyKey};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{
    Batch, HandlerError, Inbox, InboxBuilder, MessageId, Outcome, State, Tx, inbox_handler,
};
use sqlx::Sqlite;

use crate::producer::Producer;

#[derive(Clone, Default)]
struct Broken(Arc<AtomicBool>);

/// Waits until nothing is left to do. Returns how many messages an inbox would process, and how many were sent.
async fn sent<Db: TestDatabase>(producer: &Producer<Db>) -> (usize, usize) {
    producer.sandbox.until_acked().await;
    let unfinished = "inbox_messages WHERE status IN ('waiting', 'pending', 'processing')";
    eventually("no message waits", || async {
        producer.sandbox.count(unfinished).await == 0
    })
    .await;
    producer.until_rows(0, "status <> 'sent'").await;
    (
        producer.post.names().len(),
        producer.sandbox.count("inbox_outbox").await as usize,
    )
}

/// Delivers messages as if a restore had removed their claims. Returns the result of [`sent`].
async fn deliver<Db: TestDatabase>(
    producer: &Producer<Db>,
    inbox: InboxBuilder<Db>,
    ids: &[&str],
) -> (usize, usize) {
    producer
        .sandbox
        .run("DELETE FROM inbox_processed_messages")
        .await;
    for id in ids {
        producer.sandbox.publish(order(id));
    }
    let running = inbox.relay(producer.post.clone()).start().await;
    let counts = sent(producer).await;
    running.stop().await;
    counts
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn announce(
        _: OrderPlaced,
        tx: &mut Tx<Db>,
        State(broken): State<Broken>,
    ) -> Result<(), HandlerError> {
        tx.publish("charges", "charged").await?;
        if broken.0.load(SeqCst) {
            Err(HandlerError::reject("broken"))
        } else {
            Ok(())
        }
    }

    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn announce_stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        broken: State<Broken>,
    ) -> Result<(), HandlerError> {
        announce(order, tx, broken).await
    }

    async fn admin(producer: &Producer<Db>) -> Admin<Db, Operator> {
        producer.sandbox.admin().await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replaying_a_dead_letter_gives_new_ids_only_if_its_message_was_processed() {
        let (producer, broken) = (Producer::<Db>::new().await, Broken::default());
        let inbox = || {
            producer
                .inbox()
                .register(announce::handler())
                .state(broken.clone())
        };
        assert_eq!(deliver(&producer, inbox(), &["m-1"]).await, (1, 1));
        broken.0.store(true, SeqCst);
        assert_eq!(deliver(&producer, inbox(), &["m-1"]).await, (1, 1));

        let letters = admin(&producer).await.dead_letters();
        let running = inbox().relay(producer.post.clone()).start().await;
        // This database does not know that the message was processed, so forcing changes nothing.
        letters.force_replay(1).await.unwrap();
        assert_eq!(sent(&producer).await, (1, 1));
        broken.0.store(false, SeqCst);
        letters.replay(1).await.unwrap();
        assert_eq!(sent(&producer).await, (1, 2));

        // A rerun that fails is still a rerun when its dead letter is replayed.
        broken.0.store(true, SeqCst);
        letters.force_replay(1).await.unwrap();
        assert_eq!(sent(&producer).await, (1, 2));
        broken.0.store(false, SeqCst);
        letters.replay(1).await.unwrap();
        assert_eq!(sent(&producer).await, (2, 3));

        letters.force_replay(1).await.unwrap();
        assert_eq!(sent(&producer).await, (3, 4));
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_rerun_of_a_processed_message_gives_new_ids() {
        let (producer, broken) = (Producer::<Db>::new().await, Broken::default());
        let inbox = producer
            .inbox()
            .register(announce_stored::handler())
            .state(broken.clone());
        let running = inbox.relay(producer.post.clone()).start().await;
        producer.sandbox.publish(order("m-1"));
        assert_eq!(sent(&producer).await, (1, 1));

        let (admin, all) = (admin(&producer).await, Filter::new().consumer("billing"));
        let request = |id| RerunRequest::new(id, "the VAT was wrong");
        admin
            .messages()
            .rerun(&all, request("first"), |_| {})
            .await
            .unwrap();
        assert_eq!(sent(&producer).await, (2, 2));

        broken.0.store(true, SeqCst);
        admin
            .messages()
            .rerun(&all, request("ada's second"), |_| {})
            .await
            .unwrap();
        assert_eq!(sent(&producer).await, (2, 2));
        broken.0.store(false, SeqCst);
        admin.dead_letters().replay(1).await.unwrap();
        assert_eq!(sent(&producer).await, (3, 3));
        running.stop().await;
    }

    /// The second order takes the last item.
    #[inbox_handler(consumer = "stock")]
    async fn reserve(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> sqlx::Result<()> {
        Db::bill(tx, &order, id.as_str()).await?;
        let reserved: i64 = sqlx::query_scalar("SELECT count(*) FROM ledger")
            .fetch_one(&mut *tx)
            .await?;
        if reserved == 2 {
            tx.publish("stock", "sold out")
                .message_type("SoldOut")
                .await?;
        }
        tx.publish("stock", &order)
            .message_type("Reserved")
            .await
            .map(drop)
    }

    #[inbox_handler(consumer = "shipping", on = "Reserved")]
    async fn ship(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> sqlx::Result<()> {
        Db::bill(tx, &order, id.as_str()).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_conditional_message_does_not_shift_the_ids_of_other_types() {
        let producer = Producer::<Db>::new().await;
        for ids in [["m-1", "m-2"], ["m-2", "m-1"]] {
            deliver(
                &producer,
                producer.inbox().register(reserve::handler()).concurrency(1),
                &ids,
            )
            .await;
            producer.sandbox.run("DELETE FROM ledger").await;
        }
        let shipping =
            Inbox::builder(producer.sandbox.another_pool(8).await).register(ship::handler());
        let shipping = shipping.ignore(["SoldOut"]).build().await.unwrap();
        for (_, message) in producer.post.arrived() {
            assert!(shipping.process(message).await.unwrap() <= Outcome::Processed);
        }
        assert_eq!(producer.sandbox.ledger_total().await, 2);
    }

    #[inbox_handler(consumer = "billing")]
    async fn publish_key(_: OrderPlaced, tx: &mut Tx<Db>, key: IdempotencyKey) -> sqlx::Result<()> {
        tx.publish("keys", &key.step("charge")).await.map(drop)
    }

    /// Processes `m-1`, and returns its idempotency key and its outgoing id.
    async fn derived(producer: &Producer<Db>, inbox: InboxBuilder<Db>) -> (String, String) {
        deliver(producer, inbox.register(publish_key::handler()), &["m-1"]).await;
        let (_, last) = producer.post.arrived().pop().unwrap();
        (
            serde_json::from_slice(&last.payload).unwrap(),
            last.id.unwrap(),
        )
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_installations_share_keys_and_ids_only_if_they_are_given_one_namespace() {
        let (one, other) = (Producer::<Db>::new().await, Producer::<Db>::new().await);
        let (first, second) = (
            derived(&one, one.inbox()).await,
            derived(&other, other.inbox()).await,
        );
        assert!(first.0 != second.0 && first.1 != second.1, "{first:?}");

        let namespace = one
            .sandbox
            .texts("SELECT namespace FROM inbox_namespace")
            .await;
        assert_eq!(
            derived(&other, other.inbox().namespace(&namespace[0])).await,
            first
        );

        // As after copying only the schema.
        other.sandbox.run("DELETE FROM inbox_namespace").await;
        let third = derived(&other, other.inbox()).await;
        assert!(third != first && third != second, "{third:?}");
        assert_eq!(derived(&other, other.inbox()).await, third);
    }
);

#[inbox_handler(consumer = "billing")]
async fn twice(_: OrderPlaced, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    tx.publish("charges", "first").await?;
    tx.publish("charges", "second").await.map(drop)
}

/// Commits the same two messages as `twice` and two others, on its second attempt.
#[inbox_handler(consumer = "billing")]
async fn with_detours(
    _: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    let mut undone = tx.savepoint().await?;
    undone.publish("charges", "rolled back").await?;
    undone.rollback().await?;
    tx.publish("mail", "elsewhere").await?;
    let mut kept = tx.savepoint().await?;
    kept.publish("charges", "first").await?;
    kept.release().await?;
    let mut dropped = tx.savepoint().await?;
    dropped.publish("charges", "dropped").await?;
    drop(dropped);
    tx.publish("charges", "own").id(format!("own-{id}")).await?;
    tx.publish("charges", "second").await?;
    if attempt.0 == 1 {
        Err("not yet".into())
    } else {
        Ok(())
    }
}

#[inbox_handler(consumer = "billing", batch(max = 2, linger = "50ms"))]
async fn in_batches(orders: Batch<OrderPlaced>, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    for name in ["first", "second"] {
        for order in orders.iter().rev() {
            tx.publish("charges", name).caused_by(order.id()).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_do_not_depend_on_grouping_retries_savepoints_or_other_messages() {
    let (producer, ids) = (Producer::<Sqlite>::new().await, ["m-1", "m-2", "m-3"]);
    let alone = producer.inbox().register(twice::handler());
    assert_eq!(deliver(&producer, alone, &ids).await, (6, 6));
    let shared = producer
        .inbox()
        .register(twice::handler().messages_per_transaction(16));
    assert_eq!(deliver(&producer, shared, &ids).await, (6, 12));
    let batches = producer.inbox().register(in_batches::handler());
    assert_eq!(deliver(&producer, batches, &ids).await, (6, 18));
    let detours = producer.inbox().register(with_detours::handler());
    assert_eq!(deliver(&producer, detours, &ids).await, (12, 30));

    let mut names = producer.post.names();
    names.sort();
    assert_eq!(
        names,
        ["elsewhere", "first", "own", "second"]
            .map(|name| [name; 3])
            .concat()
    );
}

#[inbox_handler(consumer = "billing", max_attempts = 1, batch(max = 2))]
async fn careless(orders: Batch<OrderPlaced>, tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    for order in &orders {
        let publishing = tx.publish("charges", "x");
        match order.id().as_str() {
            "unnamed" => publishing.await?,
            _ => publishing.caused_by(&MessageId::new("stranger")?).await?,
        };
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_handler_must_name_one_of_its_messages_as_the_cause() {
    let producer = Producer::<Sqlite>::new().await;
    for (id, says) in [
        ("unnamed", ".caused_by(message.id())"),
        ("misnamed", "\"stranger\" is not being handled"),
    ] {
        let inbox = producer.inbox().register(careless::handler());
        assert_eq!(deliver(&producer, inbox, &[id]).await, (0, 0));
        let failure = producer.sandbox.dead_letter_texts().await.pop().unwrap();
        assert!(failure.contains(says), "{failure}");
    }
}

#[tokio::test]
async fn a_transaction_of_the_application_gets_a_new_id_unless_it_sets_one() {
    let producer = Producer::<Sqlite>::new().await;
    let mut tx = producer.sandbox.pool.begin().await.unwrap();
    let first = tx.publish("orders", "x").await.unwrap();
    assert_ne!(tx.publish("orders", "x").await.unwrap(), first);
    tx.publish("orders", "x").id("order-7").await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(
        producer
            .sandbox
            .count("inbox_outbox WHERE message_id = 'order-7'")
            .await,
        1
    );
}
