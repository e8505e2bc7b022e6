//! A message enters the outbox if its transaction commits, with its own metadata and any that it inherits from the
//! message being handled.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::{BuilderExt as _, OrderPlaced, bill, on_each_database, order};
use inbox_runtime::brokers::PublishError;
use inbox_runtime::extract::Attempt;
use inbox_runtime::outbox::{CAUSATION_ID, CREATED_AT, Publish as _};
use inbox_runtime::schema::Tables;
use inbox_runtime::{Batch, Envelope, HandlerError, MessageId, Place, Tx, inbox_handler};
use sqlx::Sqlite;

use crate::producer::Producer;

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

on_each_database!(
    /// Fails on the first attempt, and always for `m-2`.
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        let mut undone = tx.savepoint().await?;
        undone.publish("charges", "undone").await?;
        undone.rollback().await?;
        let published = tx
            .publish("charges", &order)
            .key("acc-1")
            .message_type("Charged")
            .header("tenant", "eu")
            .await?;
        bill!(Db, order, published, tx);
        match (id.as_str(), attempt.0) {
            ("m-2", _) => Err(HandlerError::reject("not for us")),
            (_, 1) => Err("not yet".into()),
            _ => Ok(()),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_attempt_that_commits_publishes_and_a_duplicate_does_not() {
        let producer = Producer::<Db>::new().await;
        let running = producer
            .inbox()
            .register(charge::handler())
            .relay(producer.post.clone())
            .start()
            .await;
        let first = order("m-1")
            .correlation_id("cart-7")
            .header("traceparent", TRACEPARENT);
        producer.sandbox.broker.publish_repeated("orders", first, 2);
        producer.sandbox.publish(order("m-2"));
        producer.sandbox.until_acked().await;
        producer.until_rows(1, "status = 'sent'").await;
        running.stop().await;

        assert_eq!(producer.sandbox.count("inbox_outbox").await, 1);
        let [(destination, sent)] = &producer.post.arrived()[..] else {
            panic!("{:?}", producer.post.arrived())
        };
        let id = sent.id.as_deref().unwrap();
        assert_eq!(
            producer.sandbox.texts("SELECT msg_id FROM ledger").await,
            [id]
        );
        assert_eq!((id.len(), &id[14..15]), (36, "8"), "{id} is no UUIDv8");
        assert_eq!(
            (&**destination, &sent.payload),
            ("charges", &order("").payload)
        );
        let properties = [
            &sent.key,
            &sent.message_type,
            &sent.content_type,
            &sent.correlation_id,
        ];
        assert_eq!(
            properties.map(Option::as_deref),
            ["acc-1", "Charged", "application/json", "cart-7"].map(Some)
        );
        let headers =
            ["tenant", CAUSATION_ID, "traceparent"].map(|name| sent.headers.get_str(name));
        assert_eq!(headers, ["eu", "m-1", TRACEPARENT].map(Some));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_transaction_of_the_application_publishes_any_bytes_if_it_commits() {
        let producer = Producer::<Db>::new().await;
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        tx.publish("events", "rolled back").await.unwrap();
        tx.rollback().await.unwrap();
        // Payloads above 16 KiB are read separately, up to 16 MiB in a round. The last of them must wait for the next.
        let payloads = [0, 1, 6 << 20, 40_000, 6 << 20, 4 << 20, 40_000, 2].map(|bytes| {
            let mut payload = vec![fastrand::u8(..); bytes];
            fastrand::fill(&mut payload[..bytes.min(1000)]);
            payload
        });
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        for payload in &payloads {
            let key = "\0 is no text, and this is long ".repeat(20);
            tx.publish_bytes("größe", payload.clone())
                .key(key)
                .header("odd", &b"\xff\0"[..])
                .await
                .unwrap();
        }
        tx.commit().await.unwrap();

        let running = producer.relay().start().await;
        producer.until_rows(8, "status = 'sent'").await;
        running.stop().await;
        let arrived = producer.post.arrived();
        assert!(arrived.iter().map(|(_, one)| &one.payload).eq(&payloads));
        assert_eq!(
            (&*arrived[0].0, arrived[0].1.headers.get("odd")),
            ("größe", Some(&b"\xff\0"[..]))
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_message_without_a_cause_is_dated_when_it_is_due_unless_its_time_is_set() {
    let producer = Producer::<Sqlite>::new().await;
    let (delay, own) = (
        Duration::from_mins(30),
        UNIX_EPOCH + Duration::from_secs(1 << 30),
    );
    let earliest = SystemTime::now() + delay - Duration::from_millis(1);
    let mut tx = producer.sandbox.pool.begin().await.unwrap();
    let id = tx.publish("events", &1).delay(delay).await.unwrap();
    let copied = tx.publish("events", &2).header(CREATED_AT, "copied");
    copied.created_at(own).delay(delay).await.unwrap();
    tx.commit().await.unwrap();

    let rows = producer
        .sandbox
        .texts("SELECT headers FROM inbox_outbox ORDER BY id")
        .await;
    let time = |row: &str| {
        let envelope = Envelope::from_document(row, "").unwrap();
        envelope
            .created_at(&Place::header(CREATED_AT), &id)
            .unwrap()
    };
    assert!((earliest..=SystemTime::now() + delay).contains(&time(&rows[0])));
    assert_eq!(time(&rows[1]), own);
}

#[inbox_handler(consumer = "single", messages_per_transaction = 16)]
async fn one_by_one(_: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> sqlx::Result<()> {
    tx.publish("single", id.as_str()).await.map(drop)
}

#[inbox_handler(consumer = "batch", batch(max = 4))]
async fn together(orders: Batch<OrderPlaced>, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    let mut ids = Vec::new();
    for order in &orders {
        let id = order.id();
        tx.publish("batch", id.as_str()).caused_by(id).await?;
        ids.push(id.as_str());
    }
    tx.publish("sums", "sum").id(ids.join("+")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_causation_id_is_set_per_message_in_a_shared_transaction_and_where_a_batch_names_it() {
    let producer = Producer::<Sqlite>::new().await;
    for number in 1..=9 {
        producer.sandbox.publish(order(&format!("m{number}")));
    }
    let inbox = producer
        .inbox()
        .register(one_by_one::handler())
        .register(together::handler());
    let running = inbox.relay(producer.post.clone()).start().await;
    producer.sandbox.until_acked().await;
    producer.until_rows(0, "status <> 'sent'").await;
    running.stop().await;
    assert!(producer.post.arrived().len() > 18);
    for (destination, sent) in producer.post.arrived() {
        let cause = (destination != "sums").then(|| serde_json::from_slice(&sent.payload).unwrap());
        assert_eq!(sent.headers.get_str(CAUSATION_ID), cause);
        assert_eq!(sent.correlation_id.as_deref(), cause);
    }
}

#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn to_nowhere(_: OrderPlaced, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    tx.publish("impossible", "x").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unpublishable_message_is_rejected_when_it_is_written() {
    let producer = Producer::<Sqlite>::new().await;
    let mut tx = Tx::for_test(&producer.sandbox.pool).await.unwrap();
    let no_json = HashMap::from([((1, 2), 3)]);
    for (refused, word) in [
        (tx.publish("", "x").await, "1 to 1000 bytes"),
        (tx.publish("events", "x").id(" ").await, "id is blank"),
        (tx.publish("events", &no_json).await, "key must be a string"),
        (
            tx.publish("events", "x")
                .delay(std::time::Duration::MAX)
                .await,
            "100 years",
        ),
        (
            tx.publish("events", "x")
                .tables(&Tables::default().prefix("a;b"))
                .await,
            "a;b",
        ),
    ] {
        let Err(sqlx::Error::Encode(error)) = refused else {
            panic!("{word}: {refused:?}")
        };
        assert!(error.to_string().contains(word), "{error}");
    }
    let refused = tx.publish("a\0", "x").await;
    assert!(matches!(refused, Err(sqlx::Error::Encode(error)) if error.is::<PublishError>()));
    tx.publish("events", "x").await.unwrap();
    let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM inbox_outbox")
        .fetch_one(&mut tx)
        .await
        .unwrap();
    assert_eq!(rows, 1);
    drop(tx);

    let running = producer
        .inbox()
        .register(to_nowhere::handler())
        .relay(producer.post.clone())
        .start()
        .await;
    producer.sandbox.deliver(order("m-1")).await;
    running.stop().await;
    assert!(
        producer.sandbox.dead_letter_texts().await[0].contains("`impossible` cannot be published")
    );
    assert_eq!(producer.sandbox.count("inbox_outbox").await, 0);
}
