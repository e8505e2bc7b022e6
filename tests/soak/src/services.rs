//! The services of the [chain](crate::chain).
//!
//! For each order, each service writes a ledger row with the account, the order's sequence number and its message ids.

use std::time::Duration;

use inbox_guarantees::{OrderPlaced, TestDatabase as _, on_each_database, with_placeholders};
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::extract::IdempotencyKey;
use inbox_runtime::outbox::{CAUSATION_ID, Publish as _};
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, InboxDatabase, MessageId, Steps, Tx, inbox_handler,
};
use serde::{Deserialize, Serialize};

use crate::broker::Queue;

/// The time between two orders.
const PAUSE: Duration = Duration::from_millis(150);

pub(crate) const ACCOUNTS: [&str; 2] = ["acc-1", "acc-2"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Service {
    /// Places orders and relays them.
    Orders,
    /// Only relays the remaining orders.
    LastOrders,
    Billing,
    Receipts,
}

/// The services on one database.
pub(crate) trait Services: InboxDatabase {
    /// `queues` holds the order queue and the charge queue.
    fn configure(
        service: Service,
        inbox: InboxBuilder<Self>,
        queues: &[Queue],
    ) -> InboxBuilder<Self>;

    /// Places orders forever.
    async fn place_orders(pool: &sqlx::Pool<Self>, queue: &str);
}

on_each_database!(
    /// Publishes an order and records its message id.
    async fn place_order(pool: &sqlx::Pool<Db>, queue: &str) -> sqlx::Result<()> {
        let account = ACCOUNTS[fastrand::usize(..ACCOUNTS.len())];
        let sql = with_placeholders::<Db>;
        let mut tx = pool.begin().await?;
        sqlx::query(sql("UPDATE accounts SET balance = balance + 1 WHERE id = $1")).bind(account).execute(&mut *tx).await?;
        let amount = sqlx::query_scalar(sql("SELECT balance FROM accounts WHERE id = $1")).bind(account).fetch_one(&mut *tx).await?;
        let id = tx.publish(queue, &OrderPlaced { account: account.to_owned(), amount }).key(account).await?;
        let booking = sqlx::query(sql("INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)"));
        booking.bind(account).bind(amount).bind(id.as_str()).execute(&mut *tx).await?;
        tx.commit().await
    }

    /// Records the ids of the incoming and the outgoing message.
    #[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
    async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        key: IdempotencyKey,
        queue: inbox_runtime::State<String>,
    ) -> Result<(), HandlerError> {
        let answer = steps.run("charge", async |key| Ok::<_, HandlerError>(key)).await?;
        assert_eq!(answer, key.step("charge"), "the step result belongs to another message");
        let mut tx = steps.begin().await;
        let charged = tx.publish(queue.0, &order).key(&order.account).await?;
        Ok(Db::bill(&mut tx, &order, &format!("{id} {charged}")).await?)
    }

    /// Records the same two ids, as read from the received message.
    #[inbox_handler(consumer = "receipts", mode = "stored", order_by = "payload:/account")]
    async fn write_receipt(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, envelope: Envelope) -> sqlx::Result<()> {
        let cause = envelope.headers.get_str(CAUSATION_ID).filter(|id| envelope.correlation_id.as_deref() == Some(id));
        Db::bill(tx, &order, &format!("{} {id}", cause.unwrap_or("unknown"))).await
    }

    impl Services for Db {
        fn configure(service: Service, inbox: InboxBuilder<Self>, queues: &[Queue]) -> InboxBuilder<Self> {
            let broker = RabbitMq::new(&queues[0].url);
            let publisher = broker.publisher().confirm_timeout(Duration::from_secs(5));
            // The setting that the guide recommends for ordered queues.
            let queue = |n: usize| broker.queue(&queues[n].name).delivery_limit(u32::MAX);
            let inbox = inbox.concurrency(1).prefetch(1);
            match service {
                Service::Orders | Service::LastOrders => inbox.relay(publisher),
                Service::Billing => {
                    let inbox = inbox.source("orders", queue(0)).register(charge::handler());
                    inbox.state(queues[1].name.clone()).relay(publisher)
                }
                Service::Receipts => inbox.source("charges", queue(1)).register(write_receipt::handler().messages_per_transaction(16)),
            }
        }

        async fn place_orders(pool: &sqlx::Pool<Self>, queue: &str) {
            loop {
                if let Err(error) = place_order(pool, queue).await {
                    tracing::warn!(%error, "an order may not have been placed");
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
);
