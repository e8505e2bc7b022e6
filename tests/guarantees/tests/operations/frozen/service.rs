//! The service that wrote the frozen rows, and that processes them after an upgrade.

use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, on_each_database, order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::brokers::memory::{MemoryBroker, MemorySource};
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Place, SourceConfig, State, Steps, Tx,
    inbox_handler,
};

const DAY: Duration = Duration::from_hours(24);

/// Without a purge, the rows can be of any age. A short retention keeps the partitions few.
pub(super) fn retention() -> Retention {
    Retention::from(2 * DAY).purge(None)
}

/// Only the old release fails, so every message that it left behind can succeed in the new one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Release {
    Old,
    New,
}

impl Release {
    fn check(self, id: &MessageId) -> Result<(), HandlerError> {
        match (self, id.as_str()) {
            (Self::Old, id) if id.contains("rejected") => Err(HandlerError::reject("no")),
            (Self::Old, id) if id.contains("delayed") => {
                Err(HandlerError::retry_after(DAY / 2, "not yet"))
            }
            _ => Ok(()),
        }
    }
}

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

pub(super) fn seconds_since_1970() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Returns a source that cannot delay messages, so that they are parked.
pub(super) fn queue<Db: TestDatabase>(sandbox: &Sandbox<Db>, name: &str) -> MemorySource {
    let source = sandbox.broker.queue(name);
    source.with_capabilities(Capabilities::new().has_broker_ids(true))
}

/// A broker that rejects some of the old release's messages.
struct Rejecting(MemoryBroker, Release);

#[async_trait::async_trait]
impl Publisher for Rejecting {
    async fn publish(&self, to: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let (destination, reason) = (to.to_owned(), "too large".to_owned());
        match (self.1, envelope.id.as_deref()) {
            (Release::Old, Some("invalid-1")) => Err(PublishError::Invalid {
                destination,
                reason,
            }),
            (Release::Old, Some("unroutable-1")) => Err(PublishError::Unroutable {
                destination,
                reason: "the queue does not exist".to_owned(),
            }),
            _ => Publisher::publish(&self.0, to, envelope).await,
        }
    }
}

/// Returns a builder with everything but the handlers. `open` returns the source for a queue's name.
pub(super) fn builder<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    release: Release,
    open: impl Fn(&str) -> SourceConfig,
) -> InboxBuilder<Db> {
    let wrapped = open("wrapped").id([Place::BrokerId]);
    let wrapped = wrapped.transform(move |envelope| async move {
        match release {
            Release::Old => Err(HandlerError::retry_after(DAY / 2, "no schema")),
            Release::New => Ok(envelope),
        }
    });
    let mut retention = retention();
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
        .relay(Rejecting(sandbox.broker.clone(), release))
        .broker_name("main")
        .retention(retention)
        .state(release)
        .fast_polls()
}

/// Writes `{consumer} {id}` or `{consumer} {id} of {tenant}` to the ledger, unless this release fails the message.
async fn book<Db: TestDatabase>(
    consumer: &str,
    order: &OrderPlaced,
    tx: &mut Tx<Db>,
    id: &MessageId,
    release: Release,
) -> Result<(), HandlerError> {
    release.check(id)?;
    let tenant = id.tenant().map(|tenant| format!(" of {tenant}"));
    let entry = format!("{consumer} {}{}", id.as_str(), tenant.unwrap_or_default());
    Ok(Db::bill(tx, order, &entry).await?)
}

pub(super) trait Handlers: TestDatabase {
    fn register(builder: InboxBuilder<Self>, release: Release) -> InboxBuilder<Self>;

    /// Registers the handler whose external call never returns in the old release.
    fn register_hanging(builder: InboxBuilder<Self>) -> InboxBuilder<Self>;
}

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", from = ["orders", "eu"])]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(release): State<Release>,
    ) -> Result<(), HandlerError> {
        book("billing", &order, tx, &id, release).await?;
        tx.publish("charges", &order).message_type("Charged").await?;
        Ok(())
    }

    #[inbox_handler(consumer = "imports", from = "wrapped")]
    async fn import(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("imports", &order, tx, &id, Release::New).await
    }

    #[inbox_handler(
        consumer = "books",
        on = "Booked",
        from = "orders",
        mode = "stored",
        order_by = "key",
        not_before = "header:due"
    )]
    async fn post(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(release): State<Release>,
    ) -> Result<(), HandlerError> {
        book("books", &order, tx, &id, release).await?;
        if id.as_str() == "booked-1" {
            tx.publish("charges", &order).message_type("Charged").await?;
            tx.publish("receipts", &order).local().id("delayed-4").message_type("Booked").await?;
        }
        Ok(())
    }

    #[inbox_handler(consumer = "receipts", on = "Booked", from = "receipts", order_by = "key")]
    async fn mail(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(release): State<Release>,
    ) -> Result<(), HandlerError> {
        book("receipts", &order, tx, &id, release).await
    }

    #[inbox_handler(consumer = "shipping", on = "Shipped", from = "orders")]
    async fn ship(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(release): State<Release>,
    ) -> Result<(), HandlerError> {
        let print = |_| async move { Ok::<_, HandlerError>(format!("{release:?}")) };
        let label: String = steps.run("label", print).await?;
        release.check(&id)?;
        let pick_up = |key| async { Ok::<_, HandlerError>(key) };
        let key: String = steps.run("pickup", pick_up).await?;
        let entry = format!("shipping with the {label} label and the key {key}");
        Ok(Db::bill(&mut *steps.begin().await, &order, &entry).await?)
    }

    #[inbox_handler(consumer = "customs", on = "Exported", from = "orders", mode = "stored")]
    async fn declare(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(release): State<Release>,
    ) -> Result<(), HandlerError> {
        let call = |_| async move {
            if release == Release::Old {
                std::future::pending::<()>().await;
            }
            Ok::<_, HandlerError>(())
        };
        steps.run("declaration", call).await?;
        book("customs", &order, &mut *steps.begin().await, &id, release).await
    }

    #[inbox_handler(
        consumer = "archive",
        on = "Archived",
        from = "orders",
        created_at = "header:created-at"
    )]
    async fn archive(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("archive", &order, tx, &id, Release::New).await
    }

    #[inbox_handler(consumer = "billing", on = "Refunded", from = "orders")]
    async fn refund(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("billing", &order, tx, &id, Release::New).await
    }

    /// Shows in the ledger what the relay has sent.
    #[inbox_handler(consumer = "sent", from = "charges")]
    async fn receive(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("sent", &order, tx, &id, Release::New).await
    }

    impl Handlers for Db {
        fn register(builder: InboxBuilder<Self>, release: Release) -> InboxBuilder<Self> {
            let builder = builder
                .register(charge::handler())
                .register(import::handler())
                .register(post::handler())
                .register(mail::handler())
                .register(ship::handler())
                .register(archive::handler());
            match release {
                Release::Old => builder,
                Release::New => Self::register_hanging(builder)
                    .register(refund::handler())
                    .register(receive::handler()),
            }
        }

        fn register_hanging(builder: InboxBuilder<Self>) -> InboxBuilder<Self> {
            builder.register(declare::handler())
        }
    }
);
