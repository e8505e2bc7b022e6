//! Creates, prints and checks the invoices table.

use std::path::Path;
use std::time::Duration;

use inbox_runtime::BoxError;
use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};

pub(crate) const CUSTOMERS: [&str; 3] = ["ada", "bob", "cyd"];

pub(crate) struct Books {
    pub(crate) pool: SqlitePool,
    shown: i64,
}

impl Books {
    pub(crate) async fn open(file: &Path) -> Result<Self, BoxError> {
        let options = SqliteConnectOptions::new()
            .filename(file)
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal);
        let pool = SqlitePool::connect_with(options).await?;
        // The table deliberately has no unique constraint, so only the inbox prevents a second row.
        sqlx::query(
            "CREATE TABLE IF NOT EXISTS invoices (customer TEXT, number INTEGER, amount INTEGER)",
        )
        .execute(&pool)
        .await?;
        inbox_runtime::migrate(&pool).await?;
        Ok(Self { pool, shown: 0 })
    }

    /// Prints the next `count` invoices as they are committed, with one column per customer.
    pub(crate) async fn watch(&mut self, count: i64) -> Result<(), BoxError> {
        let last = self.shown + count;
        while self.shown < last {
            let next: Option<(String, i64, i64)> =
                sqlx::query_as("SELECT customer, number, amount FROM invoices WHERE rowid = ?")
                    .bind(self.shown + 1)
                    .fetch_optional(&self.pool)
                    .await?;
            let Some((customer, number, amount)) = next else {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };
            let indent = 6 + 18
                * CUSTOMERS
                    .iter()
                    .take_while(|other| **other != customer)
                    .count();
            println!("{:indent$}{customer}-{number} {amount:+4} EUR", "");
            self.shown += 1;
        }
        Ok(())
    }

    /// Checks that each customer has three invoices and then three corrections, in order, and that all sum to `total`.
    pub(crate) async fn check(&self, total: i64) -> Result<(), BoxError> {
        let mut billed = 0;
        for customer in CUSTOMERS {
            let rows: Vec<(i64, i64)> = sqlx::query_as(
                "SELECT number, amount FROM invoices WHERE customer = ? ORDER BY rowid",
            )
            .bind(customer)
            .fetch_all(&self.pool)
            .await?;
            let (numbers, amounts): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
            if numbers != [1, 2, 3, 1, 2, 3] {
                return Err(format!("the orders of {customer} ran as {numbers:?}").into());
            }
            billed += amounts.iter().sum::<i64>();
        }
        if billed != total {
            return Err(format!("{billed} EUR were billed instead of {total}").into());
        }
        println!(
            "\nChecked: each order was billed once and rerun once, in order per customer. Total: {total} EUR."
        );
        Ok(())
    }
}
