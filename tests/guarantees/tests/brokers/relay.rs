//! Messages travel from an outbox through each broker to another inbox, and keep their ids, creation times, trace
//! context and order. A message that the broker can never accept does not block others.

use std::num::NonZeroUsize;
use std::time::Duration;

use inbox_guarantees::alerts::until_listed;
use inbox_guarantees::{
    BuilderExt as _, TestDatabase as _, environment, eventually, kafka, nats, order, rabbitmq,
    redis, sqs,
};
use inbox_runtime::adapter::{ConsumerLimits, Source};
use inbox_runtime::brokers::Publisher;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::sqs::Sqs;
use inbox_runtime::config::Retention;
use inbox_runtime::extract::Tenant;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::outbox::{Publish as _, RelayPolicy};
use inbox_runtime::{Envelope, HandlerError, Inbox, MessageId, Place, Tx, inbox_handler};
use serde_json::json;
use sqlx::Sqlite;

use super::support::billing;

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[inbox_handler(
    consumer = "receipts",
    on = "Charged",
    created_at = "header:created-at"
)]
async fn note(
    number: i64,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
    envelope: Envelope,
) -> Result<(), HandlerError> {
    assert_eq!(envelope.correlation_id.as_deref(), Some("cart-7"));
    assert_eq!(envelope.headers.get_str("traceparent"), Some(TRACEPARENT));
    let booking =
        sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', ?, ?)");
    booking.bind(number).bind(id.as_str()).execute(tx).await?;
    Ok(())
}

/// Each entry of `impossible` is a header and a payload size.
async fn relays(
    publisher: impl Publisher + 'static,
    destination: &str,
    source: impl Source,
    impossible: &[(&str, usize)],
) {
    let (sender, receiver) = tokio::join!(Sqlite::fresh(3), Sqlite::fresh(3));
    let (mut tx, mut ids) = (sender.pool.begin().await.unwrap(), Vec::new());
    for &(header, bytes) in impossible {
        let publishing = tx.publish_bytes(destination, vec![b'x'; bytes]);
        publishing.header(header, "x").await.unwrap();
    }
    for number in 1..=5 {
        let publishing = tx
            .publish(destination, &number)
            .key("acc-1")
            .message_type("Charged");
        let publishing = publishing
            .correlation_id("cart-7")
            .header("traceparent", TRACEPARENT);
        ids.push(publishing.await.unwrap().to_string());
    }
    tx.commit().await.unwrap();

    let inbox = Inbox::builder(receiver.pool.clone())
        .source("charges", source)
        .register(note::handler());
    let inbox = inbox.retention(Retention::forever()).start().await;
    let relay = Inbox::builder(sender.pool.clone())
        .relay(publisher)
        .start()
        .await;
    eventually("all have arrived", || async {
        receiver.ledger_total().await == 5
    })
    .await;
    tokio::join!(inbox.stop(), relay.stop());
    assert_eq!(
        Sqlite::texts(&receiver.pool, "SELECT msg_id FROM ledger ORDER BY id").await,
        ids
    );
    let unsent = "SELECT status || ': ' || failure FROM inbox_outbox WHERE status <> 'sent'";
    let unsent = Sqlite::texts(&sender.pool, unsent).await;
    let dead = unsent.iter().filter(|one| one.starts_with("dead: "));
    assert_eq!(dead.count(), impossible.len(), "{unsent:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq() {
    let queue = rabbitmq::TestQueue::new(QueueKind::Quorum).await;
    let publisher = RabbitMq::new(environment("AMQP_URL")).publisher();
    // The server rejects the second one, because it reads routing keys from that header.
    relays(
        publisher,
        &queue.name,
        queue.source(),
        &[(&"h".repeat(256), 1), ("CC", 1)],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka() {
    let settings = [("max.message.bytes", "10000")];
    let topic = kafka::TestTopic::on(&environment("KAFKA_BROKERS"), 2, &settings).await;
    let impossible = [("h\0", 1), ("h", 20_000), ("h", 2_000_000)];
    relays(
        topic.publisher.clone(),
        &topic.name,
        topic.source(),
        &impossible,
    )
    .await;
}

/// The broker has Kafka's default, which is to create a topic for any client that allows it.
#[tokio::test(flavor = "multi_thread")]
async fn a_misspelled_kafka_topic_is_not_created_and_its_messages_can_be_redirected() {
    let (sandbox, topic) = tokio::join!(Sqlite::fresh(5), kafka::TestTopic::new(1));
    let misspelled = format!("{}s", topic.name);
    let ids = Vec::from_iter((0..10).map(|number| format!("m-{number}")));
    let mut tx = sandbox.pool.begin().await.unwrap();
    for id in &ids {
        let publishing = tx.publish_bytes(&misspelled, order(id).payload);
        publishing.id(id).await.unwrap();
    }
    tx.commit().await.unwrap();

    let policy = RelayPolicy::default().unroutable_for(Duration::ZERO);
    let inbox = billing(&sandbox, topic.source()).relay(topic.publisher.clone());
    let running = inbox.relay_policy(policy).start().await;
    sandbox
        .until_count(10, "inbox_outbox WHERE status = 'dead'")
        .await;
    until_listed(&sandbox, 1, AlertKind::OutboxDeadLetters).await;

    // A source's clients do not create it either.
    let source = kafka::quick(&topic.brokers, &misspelled, "billing");
    let limits = ConsumerLimits::new(NonZeroUsize::MIN, Duration::from_secs(30), 5);
    source.inspect(&limits).await.unwrap_err();
    let _ = source.queue_depth().await;
    let error = source.open(NonZeroUsize::MIN).await.unwrap_err();
    assert!(error.to_string().contains("there is no topic"), "{error}");

    let outbox = sandbox.admin().await.outbox();
    assert_eq!(outbox.redirect(&misspelled, &topic.name).await.unwrap(), 10);
    sandbox.until_count(10, "ledger").await;
    running.stop().await;
    sandbox.assert_stored_exactly(ids).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nats() {
    let url = environment("NATS_URL");
    let stream = nats::TestStream::on(&url, json!({ "max_msg_size": 10_000 }), json!({})).await;
    let impossible = [("h h", 1), ("h", 20_000), ("h", 9_000_000)];
    relays(
        Nats::new(url).publisher(),
        &stream.subject(),
        stream.source(),
        &impossible,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis() {
    let stream = redis::TestStream::new().await;
    relays(
        Redis::new(&*stream.url).publisher(),
        &stream.key,
        stream.source(),
        &[],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sqs() {
    let queue =
        sqs::TestQueue::new(&[("FifoQueue", "true"), ("MaximumMessageSize", "10000")]).await;
    let impossible = [("h", 20_000), ("h", 2_000_000)];
    relays(
        Sqs::new(queue.client.clone()).publisher(),
        &queue.url,
        queue.source(),
        &impossible,
    )
    .await;
}

#[inbox_handler(consumer = "shipping", on = "Shipped")]
async fn ship(number: i64, tx: &mut Tx<Sqlite>, id: MessageId, tenant: Tenant) -> sqlx::Result<()> {
    let booking =
        sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', ?, ?)");
    booking
        .bind(number)
        .bind(format!("{tenant}/{id}"))
        .execute(tx)
        .await?;
    Ok(())
}

/// Relays four messages with one id, of which only the last is a copy. `stored` counts the messages in the broker.
async fn drops_only_copies(
    publisher: impl Publisher + 'static,
    destination: &str,
    source: impl Source,
    stored: impl Future<Output = u64>,
) {
    let sandbox = Sqlite::fresh(3).await;
    let mut tx = sandbox.pool.begin().await.unwrap();
    for (tenant, message_type) in [
        ("acme", "Packed"),
        ("acme", "Shipped"),
        ("globex", "Shipped"),
        ("globex", "Shipped"),
    ] {
        let publishing = tx.publish(destination, &1).id("order-1001").key("1001");
        let tenant = Tenant::new(tenant).unwrap();
        publishing
            .message_type(message_type)
            .tenant(&tenant)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    let relay = sandbox.builder().relay(publisher);
    let relay = relay.start().await;
    let sent = "inbox_outbox WHERE status = 'sent'";
    sandbox.until_count(4, sent).await;
    relay.stop().await;
    assert_eq!(stored.await, 3);

    let inbox = sandbox
        .builder()
        .source("shipments", source)
        .tenant(Place::header("tenant-id"))
        .register(ship::handler())
        .ignore(["Packed"])
        .retention(Retention::forever());
    let inbox = inbox.start().await;
    sandbox.until_count(2, "ledger").await;
    inbox.stop().await;
    let shipped = sandbox.texts("SELECT msg_id FROM ledger ORDER BY 1").await;
    assert_eq!(shipped, ["acme/order-1001", "globex/order-1001"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_keeps_messages_that_share_only_their_id() {
    let url = environment("NATS_URL");
    let window = json!({ "duplicate_window": nats::nanoseconds(Duration::from_mins(2)) });
    let stream = nats::TestStream::on(&url, window, json!({})).await;
    let (publisher, stored) = (Nats::new(url).publisher(), stream.last_sequence());
    drops_only_copies(publisher, &stream.subject(), stream.source(), stored).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sqs_keeps_messages_that_share_only_their_id() {
    let queue = sqs::TestQueue::new(&[("FifoQueue", "true")]).await;
    let publisher = Sqs::new(queue.client.clone()).publisher();
    drops_only_copies(publisher, &queue.url, queue.source(), queue.left()).await;
}

mod slow {
    use inbox_guarantees::servers::OwnServer;

    use super::*;

    /// Redis closes the connection at either limit, and gives a reason only at the first.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_too_large_for_redis_neither_holds_nor_duplicates_its_neighbors() {
        let server = OwnServer::start("redis");
        for limits in [
            "proto-max-bulk-len 1mb",
            "proto-max-bulk-len 512mb client-query-buffer-limit 1mb",
        ] {
            let stream = redis::TestStream::on(server.url("REDIS_URL")).await;
            stream.run(&format!("CONFIG SET {limits}")).await;
            let publisher = Redis::new(&*stream.url).publisher();
            relays(publisher, &stream.key, stream.source(), &[("h", 2_000_000)]).await;
            assert_eq!(stream.ask::<u64>("XLEN $key").await, 5, "{limits}");
        }
    }
}
