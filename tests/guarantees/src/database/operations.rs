//! The operations that tests need from every database.

use async_trait::async_trait;
use inbox_runtime::testing::storage::max_concurrency;
use inbox_runtime::{InboxDatabase, Tx};
use sqlx::{AssertSqlSafe, Pool};

use super::sandbox::Sandbox;
use crate::orders::OrderPlaced;

/// A database that tests can create from scratch.
///
/// The futures are boxed, so that the queries are compiled once, in this crate, instead of in every test program.
#[async_trait]
pub trait TestDatabase: InboxDatabase {
    /// Whether placeholders are `$1`, `$2`, .. instead of `?`.
    const NUMBERS_PLACEHOLDERS: bool = true;

    /// Whether the database rejects a handler's ROLLBACK and leaves the transaction open.
    const REFUSES_ROLLBACK: bool = false;

    /// The character that quotes an identifier.
    const QUOTE: char = '"';

    /// Returns SQL for the time `seconds` from now, in the format of the inbox's columns.
    fn in_seconds(seconds: i64) -> String;

    /// Creates a database with an empty ledger and inbox tables, and a pool of size `connections`.
    async fn fresh(connections: u32) -> Sandbox<Self>;

    /// Inserts a ledger row and adds the amount to the account, as most test handlers do.
    async fn bill(tx: &mut Tx<Self>, order: &OrderPlaced, id: &str) -> Result<(), sqlx::Error>;

    /// Runs SQL outside any inbox.
    async fn run(pool: &Pool<Self>, sql: &str);

    /// Waits until a session of this database is blocked on a lock. SQLite cannot report that, so it sleeps instead.
    async fn until_one_waits(pool: &Pool<Self>);

    /// Runs a query that returns one integer. NULL becomes 0.
    async fn number(pool: &Pool<Self>, sql: &str) -> i64;

    /// Returns the first column of every row, as text.
    async fn texts(pool: &Pool<Self>, sql: &str) -> Vec<String>;

    /// Returns the first column of every row, as bytes.
    async fn bytes(pool: &Pool<Self>, sql: &str) -> Vec<Vec<u8>>;

    /// Asserts that every pooled connection is outside a transaction, can write, and has its initial settings.
    async fn assert_clean(pool: &Pool<Self>);
}

/// Returns `wanted`, capped at the database's maximum concurrency.
#[must_use]
pub fn workers<Db: InboxDatabase>(wanted: usize) -> usize {
    max_concurrency::<Db>().map_or(wanted, |most| wanted.min(most))
}

/// Converts the placeholders `$1`, `$2`, .. to the database's syntax. They must appear in order.
#[must_use]
pub fn with_placeholders<Db: TestDatabase>(sql: &str) -> AssertSqlSafe<String> {
    AssertSqlSafe(if Db::NUMBERS_PLACEHOLDERS {
        sql.to_owned()
    } else {
        (1..=9).fold(sql.to_owned(), |sql, number| {
            sql.replace(&format!("${number}"), "?")
        })
    })
}

/// The body of [`TestDatabase::bill`]. This is a macro because queries need a concrete database.
macro_rules! bill_order {
    ($tx:ident, $order:ident, $id:ident) => {{
        let row = "INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)";
        sqlx::query($crate::with_placeholders::<Self>(row))
            .bind(&$order.account)
            .bind($order.amount)
            .bind($id)
            .execute(&mut *$tx)
            .await?;
        let sum = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
        sqlx::query($crate::with_placeholders::<Self>(sum))
            .bind($order.amount)
            .bind(&$order.account)
            .execute(&mut *$tx)
            .await?;
        Ok(())
    }};
}
pub(super) use bill_order;
