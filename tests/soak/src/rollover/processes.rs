//! The processes of a rollover run.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::child::die;
use inbox_runtime::admin::{Admin, AdminError, Filter};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::extract::Headers;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Batch, HandlerError, InboxBuilder, Tx, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, Postgres};
use tokio::time::sleep;

pub(super) const CONSUMERS: [&str; 5] = ["alone", "shared", "batch", "stored", "repeatable"];

/// The log line of a purging process that kills itself.
pub(super) const KILLED_IN_A_DROP: &str = "killing this process during a drop";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Handles messages. It has no DDL rights, or it would create partitions for two days.
    Consumer,
    /// Creates and drops partitions, as a cron job would.
    Owner,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) number: i64,
    /// Milliseconds since 1970.
    pub(super) at: u64,
}

/// Returns the milliseconds since 1970.
pub(super) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    since.as_millis().try_into().unwrap()
}

async fn book(consumer: &str, order: &Order, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $2::text)")
        .bind(consumer)
        .bind(order.number)
        .execute(tx)
        .await?;
    Ok(())
}

/// Delays a copy until the time in its header `wait-until`.
fn wait(headers: &Headers) -> Result<(), HandlerError> {
    let until: u64 = headers
        .get_str("wait-until")
        .map_or(0, |it| it.parse().unwrap());
    match until.checked_sub(now()) {
        Some(left) => Err(HandlerError::retry_after(
            Duration::from_millis(left),
            "not yet",
        )),
        None => Ok(()),
    }
}

#[inbox_handler(consumer = "alone", created_at = "payload:/at", max_attempts = 50)]
async fn alone(order: Order, tx: &mut Tx<Postgres>, headers: Headers) -> Result<(), HandlerError> {
    wait(&headers)?;
    book("alone", &order, tx).await
}

#[inbox_handler(
    consumer = "shared",
    created_at = "payload:/at",
    max_attempts = 50,
    messages_per_transaction = 8
)]
async fn shared(order: Order, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    book("shared", &order, tx).await
}

#[inbox_handler(
    consumer = "batch",
    created_at = "payload:/at",
    max_attempts = 50,
    batch(max = 10, linger = "5ms")
)]
async fn batch(orders: Batch<Order>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    for order in &orders {
        book("batch", order, tx).await?;
    }
    Ok(())
}

#[inbox_handler(
    consumer = "stored",
    created_at = "payload:/at",
    max_attempts = 50,
    mode = "stored",
    messages_per_transaction = 8
)]
async fn stored(order: Order, tx: &mut Tx<Postgres>, headers: Headers) -> Result<(), HandlerError> {
    wait(&headers)?;
    book("stored", &order, tx).await
}

#[inbox_handler(
    consumer = "repeatable",
    created_at = "payload:/at",
    max_attempts = 50,
    isolation = "repeatable read",
    messages_per_transaction = 8
)]
async fn repeatable(
    order: Order,
    tx: &mut Tx<Postgres>,
    headers: Headers,
) -> Result<(), HandlerError> {
    wait(&headers)?;
    book("repeatable", &order, tx).await
}

/// Registers the consumers. Their records decide that they are partitioned.
pub(crate) fn register(inbox: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
    let purge = PurgePolicy::default().interval(Duration::from_secs(1));
    // Done messages are not kept, so that only claims can identify duplicates.
    let retention = Retention::from(Duration::from_mins(1)).stored(Duration::ZERO);
    inbox
        .register(alone::handler())
        .register(shared::handler())
        .register(batch::handler())
        .register(stored::handler())
        .register(repeatable::handler())
        .concurrency(4)
        .prefetch(100)
        .retention(retention.purge(purge))
}

/// Creates and drops partitions until an error occurs. With `dies`, it kills the process in the middle of a drop.
pub(crate) async fn maintain(pool: PgPool, dies: bool) -> Result<(), AdminError> {
    let admin = Admin::open(pool.clone(), &Tables::default())
        .await?
        .as_operator("soak");
    loop {
        admin.create_partitions(Duration::from_secs(2)).await?;
        let all = Filter::new().all_consumers();
        tokio::select! {
            purged = admin.purge(&all, drop) => { purged?; }
            () = until_one_is_detached(&pool), if dies && fastrand::bool() => {
                tracing::warn!("{KILLED_IN_A_DROP}");
                die();
            }
        }
        sleep(Duration::from_millis(fastrand::u64(..600))).await;
    }
}

async fn until_one_is_detached(pool: &PgPool) {
    const DETACHED: &str = "SELECT FROM pg_class LEFT JOIN pg_inherits ON inhrelid = oid \
        WHERE relname ~ '^inbox_.*[0-9]$' AND relkind = 'r' AND inhdetachpending IS NOT FALSE";
    while !matches!(
        sqlx::query(DETACHED).fetch_optional(pool).await,
        Ok(Some(_))
    ) {
        sleep(Duration::from_millis(2)).await;
    }
}
