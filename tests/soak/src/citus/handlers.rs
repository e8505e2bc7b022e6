//! A handler for each way in which a message can commit. Each writes one ledger row, whose account is the tenant.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::extract::{Attempt, Tenant};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, Place, State, Tx, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

/// The message types, which are also the names of their consumers.
pub(super) const KINDS: [&str; 7] = [
    "alone",
    "shared",
    "partitioned",
    "publishing",
    "stored",
    "failing",
    "journaling",
];

/// The number of consecutive messages with the same type and tenant. They can share a transaction.
pub(crate) const BURST: usize = 8;

const TENANTS: usize = 50;

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    number: i64,
    /// Seconds since 1970.
    at: u64,
}

/// Returns the type and the tenant of a message.
pub(super) fn address(number: usize, kinds: &[&'static str]) -> (&'static str, String) {
    let burst = number / BURST;
    let tenant = format!("tenant-{}", burst / kinds.len() % TENANTS);
    (kinds[burst % kinds.len()], tenant)
}

/// Returns a message of one of `kinds`. All tenants use the same ids.
pub(super) fn message(number: usize, kinds: &[&'static str]) -> Envelope {
    let (kind, tenant) = address(number, kinds);
    let round = number / (BURST * kinds.len() * TENANTS);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let order = Order {
        number: number.try_into().unwrap(),
        at: now.as_secs(),
    };
    Envelope::json(&order)
        .unwrap()
        .id(format!("order-{}", round * BURST + number % BURST))
        .message_type(kind)
        .header("x-tenant", tenant)
}

async fn book(
    consumer: &str,
    order: &Order,
    tenant: &Tenant,
    tx: &mut Tx<Postgres>,
) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)")
        .bind(tenant.as_str())
        .bind(order.number)
        .bind(consumer)
        .execute(tx)
        .await?;
    Ok(())
}

macro_rules! handlers {
    ($module:ident, $level:tt) => {
        mod $module {
            use super::*;

            #[inbox_handler(consumer = "alone", on = "alone", isolation = $level)]
            async fn alone(order: Order, tx: &mut Tx<Postgres>, tenant: Tenant) -> sqlx::Result<()> {
                book("alone", &order, &tenant, tx).await
            }

            #[inbox_handler(consumer = "shared", on = "shared", isolation = $level)]
            async fn shared(order: Order, tx: &mut Tx<Postgres>, tenant: Tenant) -> sqlx::Result<()> {
                book("shared", &order, &tenant, tx).await
            }

            #[inbox_handler(
                consumer = "partitioned", on = "partitioned", isolation = $level, created_at = "payload:/at",
            )]
            async fn partitioned(order: Order, tx: &mut Tx<Postgres>, tenant: Tenant) -> sqlx::Result<()> {
                book("partitioned", &order, &tenant, tx).await
            }

            #[inbox_handler(consumer = "publishing", on = "publishing", isolation = $level)]
            async fn publishing(
                order: Order,
                tx: &mut Tx<Postgres>,
                tenant: Tenant,
                State(queue): State<String>,
            ) -> sqlx::Result<()> {
                tx.publish(queue, &order).message_type("published").await?;
                book("publishing", &order, &tenant, tx).await
            }

            #[inbox_handler(consumer = "published", on = "published", isolation = $level)]
            async fn published(order: Order, tx: &mut Tx<Postgres>, tenant: Tenant) -> sqlx::Result<()> {
                book("published", &order, &tenant, tx).await
            }

            #[inbox_handler(consumer = "stored", on = "stored", isolation = $level, mode = "stored")]
            async fn stored(order: Order, tx: &mut Tx<Postgres>, tenant: Tenant) -> sqlx::Result<()> {
                book("stored", &order, &tenant, tx).await
            }

            #[inbox_handler(consumer = "failing", on = "failing", isolation = $level)]
            async fn failing(
                order: Order,
                tx: &mut Tx<Postgres>,
                tenant: Tenant,
                attempt: Attempt,
            ) -> Result<(), HandlerError> {
                book("failing", &order, &tenant, tx).await?;
                match attempt.0 {
                    1 => Err("the first attempt fails".into()),
                    _ => Ok(()),
                }
            }

            /// Also writes to a plain table on the coordinator, which Citus does not count as a participant.
            #[inbox_handler(consumer = "journaling", on = "journaling", isolation = $level)]
            async fn journaling(order: Order, tx: &mut Tx<Postgres>, tenant: Tenant) -> sqlx::Result<()> {
                let entry = sqlx::query("INSERT INTO journal (account, amount) VALUES ($1, $2)");
                entry.bind(tenant.as_str()).bind(order.number).execute(&mut *tx).await?;
                book("journaling", &order, &tenant, tx).await
            }

            pub(super) fn register(inbox: InboxBuilder<Postgres>, size: usize) -> InboxBuilder<Postgres> {
                inbox
                    .register(alone::handler())
                    .register(shared::handler().messages_per_transaction(size))
                    .register(partitioned::handler().messages_per_transaction(size))
                    .register(publishing::handler().messages_per_transaction(size))
                    .register(published::handler().messages_per_transaction(size))
                    .register(stored::handler().messages_per_transaction(size))
                    .register(failing::handler().messages_per_transaction(size))
                    .register(journaling::handler().messages_per_transaction(size))
            }
        }
    };
}
handlers!(read_committed, "read committed");
handlers!(serializable, "serializable");

pub(super) const CREATE_JOURNAL: &str = "CREATE TABLE journal (account TEXT, amount BIGINT)";

/// Counts the messages that wait in the database.
pub(super) const UNFINISHED: &str = "SELECT (SELECT count(*) FROM inbox_outbox WHERE status <> 'sent') \
    + (SELECT count(*) FROM inbox_messages WHERE status <> 'done') AS unfinished_work";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Isolation {
    ReadCommitted,
    Serializable,
}

/// Registers the handlers, one of which publishes to `destination`.
pub(crate) fn register(
    inbox: InboxBuilder<Postgres>,
    isolation: Isolation,
    destination: &str,
    messages_per_transaction: usize,
) -> InboxBuilder<Postgres> {
    let inbox = inbox
        .tenant(Place::Header("x-tenant".into()))
        .state(destination.to_owned())
        .concurrency(4)
        .prefetch(64)
        .retention(Retention::from(Duration::from_hours(24)).partitioned(Partitions::Daily));
    match isolation {
        Isolation::ReadCommitted => read_committed::register(inbox, messages_per_transaction),
        Isolation::Serializable => serializable::register(inbox, messages_per_transaction),
    }
}
