//! A service during an incident: dead letters, an unavailable dependency, blocked ordering keys and an unsent message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use async_trait::async_trait;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, eventually, order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::config::Retention;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Tx};

/// Unescaped, this text would clear a terminal, reverse the text direction and run a script in a browser.
pub(crate) const HOSTILE: &str = "\x1b[2J\u{9b}\u{202e}<img src=x onerror=alert(1)>";

/// The outside world, which fails until it is fixed. It is also the relay's publisher.
#[derive(Clone, Default)]
pub(crate) struct World(Arc<AtomicBool>);

impl World {
    pub(crate) fn is_fixed(&self) -> bool {
        self.0.load(SeqCst)
    }

    pub(crate) fn fix(&self) {
        self.0.store(true, SeqCst);
    }
}

#[async_trait]
impl Publisher for World {
    async fn publish(&self, destination: &str, _: &Envelope) -> Result<(), PublishError> {
        self.is_fixed().then_some(()).ok_or(PublishError::Invalid {
            destination: destination.to_owned(),
            reason: "it is too large".to_owned(),
        })
    }
}

/// The prefix of the message id selects the outcome.
pub(crate) async fn book<Db: TestDatabase>(
    order: OrderPlaced,
    tx: &mut Tx<Db>,
    id: MessageId,
    State(world): State<World>,
) -> Result<(), HandlerError> {
    match id.as_str().split('-').next().filter(|_| !world.is_fixed()) {
        Some("bad") => {
            return Err(HandlerError::reject(format!(
                "the account {} is closed",
                order.account
            )));
        }
        Some("slow") => {
            return Err(HandlerError::retry_after(
                Duration::from_hours(1),
                "the bank is down",
            ));
        }
        Some("loud") => drop(tx.publish("receipts", &order).key(&order.account).await?),
        _ => {}
    }
    Ok(Db::bill(tx, &order, id.as_str()).await?)
}

inbox_guarantees::on_each_database!(
    #[inbox_runtime::inbox_handler(consumer = "billing", from = "orders")]
    async fn charge(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, world: State<World>) -> Result<(), HandlerError> {
        book(order, tx, id, world).await
    }

    #[inbox_runtime::inbox_handler(
        consumer = "invoices", from = "bills", mode = "stored", order_by = "key", not_before = "header:due",
    )]
    async fn invoice(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, world: State<World>) -> Result<(), HandlerError> {
        book(order, tx, id, world).await
    }

    impl Served for Db {
        fn handlers() -> [HandlerFn<Self>; 2] {
            [charge::handler(), invoice::handler()]
        }
    }
);

pub(crate) trait Served: TestDatabase {
    fn handlers() -> [HandlerFn<Self>; 2];
}

pub(crate) struct Incident<Db: Served> {
    pub(crate) sandbox: Sandbox<Db>,
    pub(crate) world: World,
    pub(crate) running: Running,
}

impl<Db: Served> Incident<Db> {
    /// Sets up two booked orders, one of them delivered twice, and four dead letters, two of which block an ordering
    /// key. One message is waiting for a retry, and one outbox message is dead.
    pub(crate) async fn new() -> Self {
        let (sandbox, world) = (Db::fresh(10).await, World::default());
        let [charge, invoice] = Db::handlers();
        // The source `orders` cannot delay messages, so retries are parked in the database.
        let inbox = sandbox
            .inbox_with(Capabilities::new())
            .source("bills", sandbox.broker.queue("bills"))
            .register(charge)
            .register(invoice)
            .relay(world.clone())
            .state(world.clone())
            .retention(Retention::default().purge(None))
            .poll_interval(Duration::from_millis(100))
            .report_interval(Duration::from_millis(200));
        let running = inbox.start().await;
        for id in ["ok-1", "ok-1", "bad-1", "slow-1", "loud-1"] {
            sandbox.publish(order(id).header("tenant", "eu"));
        }
        let hostile = Envelope::json(&OrderPlaced {
            account: HOSTILE.to_owned(),
            amount: 1,
        })
        .unwrap();
        sandbox.publish(
            hostile
                .id(format!("bad-{HOSTILE}"))
                .header(HOSTILE, HOSTILE),
        );
        for (id, key) in [
            ("bad-2", "ada"),
            ("ok-2", "ada"),
            ("bad-3", "bob"),
            ("ok-3", "bob"),
        ] {
            sandbox.broker.publish("bills", order(id).key(key));
        }
        let incident = Self {
            sandbox,
            world,
            running,
        };
        incident.sandbox.until_count(4, "inbox_dead_letters").await;
        incident
            .sandbox
            .until_count(2, "inbox_messages WHERE status = 'waiting'")
            .await;
        incident
            .sandbox
            .until_count(1, "inbox_messages WHERE message_id = 'slow-1'")
            .await;
        incident
            .sandbox
            .until_count(1, "inbox_outbox WHERE status = 'dead'")
            .await;
        incident
            .sandbox
            .until_count(
                2,
                "(SELECT DISTINCT kind FROM inbox_reports WHERE kind IN ('process', 'counts')) AS kinds",
            )
            .await;
        // While the service runs, the console shows its last counts, which may be from before these rows.
        eventually("the service has counted the rows", || async {
            let admin = incident.sandbox.admin().await;
            let rows = Box::pin(admin.status()).await.unwrap().unfinished;
            [
                rows.dead_letters,
                rows.waiting,
                rows.blocked_keys,
                rows.outbox.dead,
            ] == [4, 3, 2, 1]
        })
        .await;
        incident
    }

    /// Returns the id of a single row. `row` is the SQL that follows FROM.
    pub(crate) async fn id(&self, row: &str) -> i64 {
        self.sandbox.number(&format!("SELECT id FROM {row}")).await
    }
}
