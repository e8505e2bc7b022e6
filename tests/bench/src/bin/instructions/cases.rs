//! The measured scenarios.

use std::path::Path;

use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::Retention;
use inbox_runtime::{Batch, Envelope, HandlerError, Inbox, MessageId, Tx, inbox_handler};
use serde::Deserialize;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions};
use sqlx::{Sqlite, SqlitePool};
use tokio::sync::oneshot;

/// A path that a message takes through the runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Case {
    /// A message of an ignored type, which is received, queued and acked without using the database.
    Ignored,
    /// A handler that runs one statement. The count includes SQLite's own work.
    Handled,
    /// The same handler in batches of four. Shared transactions are not measured, because they shrink when they are
    /// slow, which would make the count depend on timing.
    Batched,
}

#[derive(Debug, Clone, Deserialize)]
struct OrderPlaced {
    account: String,
    amount: i64,
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)")
        .bind(order.account)
        .bind(order.amount)
        .bind(id.as_str())
        .execute(tx)
        .await?;
    Ok(())
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced", batch(max = 4))]
async fn charge_many(orders: Batch<OrderPlaced>, tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    for order in &orders {
        charge((**order).clone(), tx, order.id().clone()).await?;
    }
    Ok(())
}

impl Case {
    pub(crate) const ALL: [Self; 3] = [Self::Ignored, Self::Handled, Self::Batched];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ignored => "ignored",
            Self::Handled => "handled",
            Self::Batched => "batched",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|case| case.name() == name)
    }

    /// Processes `messages` messages.
    pub(crate) fn run(self, messages: usize, folder: &Path) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .expect("failed to build the runtime");
        runtime.block_on(async {
            let pool = database(folder).await;
            let expected = match self {
                Self::Ignored => 0,
                _ => messages,
            };
            self.through_an_inbox(&pool, messages).await;
            let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM ledger")
                .fetch_one(&pool)
                .await
                .expect("the ledger query failed");
            assert_eq!(usize::try_from(rows).ok(), Some(expected), "ledger rows");
        });
    }

    async fn through_an_inbox(self, pool: &SqlitePool, messages: usize) {
        let broker = MemoryBroker::new();
        for n in 0..messages {
            broker.publish("orders", self.message(n));
        }
        let builder = Inbox::builder(pool.clone());
        let builder = match self {
            Self::Batched => builder.register(charge_many::handler()),
            _ => builder.register(charge::handler()),
        };
        let inbox = builder
            .report_interval(None)
            .source("orders", broker.queue("orders"))
            .ignore(["OrderSeen"])
            .prefetch(64)
            .poll_interval(std::time::Duration::from_secs(3600)) // Otherwise a slow machine would poll more.
            .retention(Retention::forever())
            .build()
            .await
            .expect("failed to build the inbox");
        let (stop, stopped) = oneshot::channel::<()>();
        let running = tokio::spawn(inbox.run_until(async {
            let _ = stopped.await;
        }));
        broker.until_idle().await;
        drop(stop);
        running.await.expect("the inbox panicked");
        assert_eq!(
            broker.settled().len(),
            messages,
            "each message is settled once"
        );
    }

    fn message(self, n: usize) -> Envelope {
        let kind = match self {
            Self::Ignored => "OrderSeen",
            _ => "OrderPlaced",
        };
        Envelope::new(r#"{"account":"acc-1","amount":100}"#)
            .id(format!("m-{n:08}"))
            .message_type(kind)
    }
}

async fn database(folder: &Path) -> SqlitePool {
    // Keep commits durable. Waiting for the disk costs no instructions, and the runtime would warn otherwise.
    let options = SqliteConnectOptions::new()
        .filename(folder.join("inbox.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let pool = SqlitePoolOptions::new()
        .max_connections(2)
        .connect_with(options)
        .await
        .expect("failed to open the database");
    inbox_runtime::migrate(&pool)
        .await
        .expect("failed to migrate");
    sqlx::query(
        "CREATE TABLE ledger (account TEXT NOT NULL, amount BIGINT NOT NULL, msg_id TEXT NOT NULL)",
    )
    .execute(&pool)
    .await
    .expect("the ledger query failed");
    pool
}
