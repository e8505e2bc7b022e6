//! End-to-end exactly-once processing across three services, while confirms and responses get lost.
//!
//! ```text
//! cargo run -p chain
//!
//! shop ─► outbox, broker, inbox ─► billing ─► outbox, broker, inbox ─► receipts
//!                                     └─► card service
//! ```
//!
//! The services are in `services.rs`. The `billing` example is a similar chain on PostgreSQL and real brokers.

mod services;
mod world;

use std::path::Path;
use std::time::Duration;

use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::{BoxError, Inbox, InboxBuilder};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{AssertSqlSafe, Sqlite, SqlitePool};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::services::{Order, charge, place, write_receipt};
use crate::world::{CardService, Faults, Network};

const ACCOUNTS: [&str; 3] = ["ada", "bob", "cleo"];
const ORDERS: usize = 30;

/// The example fails if it runs longer than this.
const TIME_LIMIT: Duration = Duration::from_secs(120);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let shop = Books::open(folder.path(), "orders").await?;
    let billing = Books::open(folder.path(), "charges").await?;
    let receipts = Books::open(folder.path(), "receipts").await?;
    let (broker, faults) = (MemoryBroker::new(), Faults::default());
    let card = CardService::new(faults.clone());
    let network = || Network(broker.clone(), faults.clone());

    let services = [
        shop.inbox().relay(network()),
        billing
            .inbox()
            .source("orders", broker.queue("orders"))
            .register(charge::handler())
            .state(card.clone())
            .state(faults.clone())
            .relay(network()),
        receipts
            .inbox()
            .source("charges", broker.queue("charges"))
            .register(write_receipt::handler()),
    ];
    let (stop, mut running) = (watch::Sender::new(()), Vec::new());
    for service in services {
        let mut stopped = stop.subscribe();
        let inbox = service.build().await?;
        running.push(tokio::spawn(
            inbox.run_until(async move { drop(stopped.changed().await) }),
        ));
    }

    println!("Sending {ORDERS} orders through three services: shop, billing and receipts.");
    for (number, account) in (1..).zip(ACCOUNTS.iter().cycle().take(ORDERS)) {
        let account = (*account).to_owned();
        place(
            &shop.pool,
            &Order {
                number,
                account,
                cents: 100 * number,
            },
        )
        .await?;
    }
    timeout(TIME_LIMIT, receipts.until_full()).await??;
    drop(stop);
    for service in running {
        service.await?;
    }

    println!("\nWhat went wrong:");
    faults.report();
    check([&shop, &billing, &receipts], card.payments()).await
}

async fn check(books: [&Books; 3], payments: usize) -> Result<(), BoxError> {
    let mut is_right = payments == ORDERS;
    for account in ACCOUNTS {
        println!("\n{account}");
        let orders = books[0].numbers(account).await?;
        for book in books {
            let numbers = book.numbers(account).await?;
            println!("  {:<9} {numbers:?}", book.table);
            is_right &= numbers == orders;
        }
    }
    if !is_right {
        return Err(format!(
            "the services' tables differ; the card service has {payments} payments"
        )
        .into());
    }
    println!("\nEvery order has one payment, one charge and one receipt, in order per account.");
    Ok(())
}

/// The database of one service. Its table has no unique constraint, so only the inbox prevents a second row.
struct Books {
    pool: SqlitePool,
    table: &'static str,
}

impl Books {
    async fn open(folder: &Path, table: &'static str) -> sqlx::Result<Self> {
        let file = SqliteConnectOptions::new()
            .filename(folder.join(table))
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal);
        let pool = SqlitePool::connect_with(file).await?;
        let create =
            format!("CREATE TABLE {table} (number INTEGER, account TEXT, payment INTEGER)");
        sqlx::raw_sql(AssertSqlSafe(create)).execute(&pool).await?;
        Ok(Self { pool, table })
    }

    /// Uses short delays, so that the example finishes quickly.
    fn inbox(&self) -> InboxBuilder<Sqlite> {
        let moment = Duration::from_millis(20);
        Inbox::builder(self.pool.clone())
            .migrate_on_start()
            .poll_interval(moment)
            .retry(RetryPolicy::default().first_delay(moment))
    }

    /// Returns an account's order numbers in the order in which they were booked.
    async fn numbers(&self, account: &str) -> sqlx::Result<Vec<i64>> {
        let select = format!(
            "SELECT number FROM {} WHERE account = ? ORDER BY rowid",
            self.table
        );
        sqlx::query_scalar(AssertSqlSafe(select))
            .bind(account)
            .fetch_all(&self.pool)
            .await
    }

    async fn until_full(&self) -> sqlx::Result<()> {
        for account in ACCOUNTS {
            while self.numbers(account).await?.len() < ORDERS / ACCOUNTS.len() {
                sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }
}
