//! The service that processes the frozen rows after an upgrade. It has the sources and consumers that wrote them.

use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, on_each_database, order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Place, SourceConfig, Steps, Tx,
    inbox_handler,
};

const DAY: Duration = Duration::from_hours(24);

/// Returns the queue and the envelope of each message that the old release received from its broker.
pub(super) fn messages(created_at: u64) -> Vec<(&'static str, Envelope)> {
    let of_type = |message_type, id| order(id).message_type(message_type);
    let booked = |id, key| of_type("Booked", id).key(key);
    let of_acme = |id| order(id).header("tenant", "acme");
    let archived = of_type("Archived", "archived-1").header("created-at", created_at.to_string());
    let scheduled = booked("scheduled-1", "d").header("due", "2200-01-01T00:00:00Z");
    vec![
        ("orders", order("paid-1")),
        ("eu", of_acme("paid-1")),
        ("orders", with_every_property("delayed-1")),
        ("eu", of_acme("rejected-1")),
        ("orders", order("rejected-and-discarded")),
        ("orders", of_type("Refunded", "unknown-1")),
        (
            "orders",
            Envelope::new(vec![0, 255]).message_type("OrderPlaced"),
        ),
        ("orders", booked("booked-1", "a")),
        ("orders", booked("rejected-2", "b")),
        ("orders", booked("blocked-1", "b")),
        ("orders", booked("delayed-2", "c")),
        ("orders", scheduled),
        ("orders", of_type("Shipped", "delayed-3")),
        ("orders", archived),
        ("wrapped", order("unused").broker_id("wrapped:0:7")),
    ]
}

pub(super) fn with_every_property(id: &str) -> Envelope {
    let mut message = order(id)
        .content_type("application/json")
        .correlation_id("größe")
        .key("acc-1")
        .broker_id("orders:0:3")
        .header("binary", vec![0, 255]);
    message.published_at = Some(UNIX_EPOCH + DAY);
    message
}

/// A publisher with the default `system`, which is part of the broker's name in the frozen rows.
struct Custom(MemoryBroker);

#[async_trait::async_trait]
impl Publisher for Custom {
    async fn publish(&self, to: &str, envelope: &Envelope) -> Result<(), PublishError> {
        Publisher::publish(&self.0, to, envelope).await
    }
}

/// Returns a builder with everything but the handlers.
pub(super) fn builder<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    // These sources cannot delay messages, like those that the frozen rows were parked from.
    let open = |name: &str| {
        let capabilities = Capabilities::new().has_broker_ids(true);
        SourceConfig::new(sandbox.broker.queue(name).with_capabilities(capabilities))
    };
    // One frozen row waits for this source's transform.
    let wrapped = open("wrapped").id([Place::BrokerId]);
    let wrapped = wrapped.transform(|envelope| async move { Ok::<_, HandlerError>(envelope) });
    // Without a purge, the rows can be of any age. A short retention keeps the partitions few.
    let mut retention = Retention::from(2 * DAY).purge(None);
    if Db::NAME == "PostgreSQL" {
        retention = retention.partitioned(Partitions::Daily);
    }
    Inbox::builder(sandbox.pool.clone())
        .source("orders", open("orders"))
        .source(
            "eu",
            open("eu").id_scope("eu").tenant(Place::header("tenant")),
        )
        .source("wrapped", wrapped.id_scope("wrapped"))
        .source("receipts", SourceConfig::local())
        .source("charges", open("charges"))
        .relay(Custom(sandbox.broker.clone()))
        .broker_name("main")
        .retention(retention)
        .fast_polls()
}

/// Writes `{consumer} {id}` or `{consumer} {id} of {tenant}` to the ledger.
pub(super) async fn book<Db: TestDatabase>(
    consumer: &str,
    order: &OrderPlaced,
    tx: &mut Tx<Db>,
    id: &MessageId,
) -> Result<(), HandlerError> {
    let tenant = id.tenant().map(|tenant| format!(" of {tenant}"));
    let entry = format!("{consumer} {}{}", id.as_str(), tenant.unwrap_or_default());
    Ok(Db::bill(tx, order, &entry).await?)
}

pub(super) trait Handlers: TestDatabase {
    fn register(builder: InboxBuilder<Self>) -> InboxBuilder<Self>;
}

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", from = ["orders", "eu"])]
    async fn charge(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("billing", &order, tx, &id).await?;
        tx.publish("charges", &order).message_type("Charged").await?;
        Ok(())
    }

    #[inbox_handler(consumer = "imports", from = "wrapped")]
    async fn import(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("imports", &order, tx, &id).await
    }

    #[inbox_handler(
        consumer = "books",
        on = "Booked",
        from = "orders",
        mode = "stored",
        order_by = "key",
        not_before = "header:due"
    )]
    async fn post(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("books", &order, tx, &id).await?;
        if id.as_str() == "booked-1" {
            tx.publish("charges", &order).message_type("Charged").await?;
            tx.publish("receipts", &order).local().id("delayed-4").message_type("Booked").await?;
        }
        Ok(())
    }

    #[inbox_handler(consumer = "receipts", on = "Booked", from = "receipts", order_by = "key")]
    async fn mail(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("receipts", &order, tx, &id).await
    }

    #[inbox_handler(consumer = "shipping", on = "Shipped", from = "orders")]
    async fn ship(order: OrderPlaced, steps: Steps<Db>) -> Result<(), HandlerError> {
        // The frozen result of this step is "Old".
        let print = |_| async { Ok::<_, HandlerError>("New".to_owned()) };
        let label: String = steps.run("label", print).await?;
        let pick_up = |key| async { Ok::<_, HandlerError>(key) };
        let key: String = steps.run("pickup", pick_up).await?;
        let entry = format!("shipping with the {label} label and the key {key}");
        Ok(Db::bill(&mut *steps.begin().await, &order, &entry).await?)
    }

    #[inbox_handler(consumer = "customs", on = "Exported", from = "orders", mode = "stored")]
    async fn declare(order: OrderPlaced, steps: Steps<Db>, id: MessageId) -> Result<(), HandlerError> {
        let call = |_| async { Ok::<_, HandlerError>(()) };
        steps.run("declaration", call).await?;
        book("customs", &order, &mut *steps.begin().await, &id).await
    }

    #[inbox_handler(
        consumer = "archive",
        on = "Archived",
        from = "orders",
        created_at = "header:created-at"
    )]
    async fn archive(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("archive", &order, tx, &id).await
    }

    #[inbox_handler(consumer = "billing", on = "Refunded", from = "orders")]
    async fn refund(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("billing", &order, tx, &id).await
    }

    /// Shows in the ledger what the relay has sent.
    #[inbox_handler(consumer = "sent", from = "charges")]
    async fn receive(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("sent", &order, tx, &id).await
    }

    impl Handlers for Db {
        fn register(builder: InboxBuilder<Self>) -> InboxBuilder<Self> {
            builder
                .register(charge::handler())
                .register(import::handler())
                .register(post::handler())
                .register(mail::handler())
                .register(ship::handler())
                .register(archive::handler())
                .register(declare::handler())
                .register(refund::handler())
                .register(receive::handler())
        }
    }
);
