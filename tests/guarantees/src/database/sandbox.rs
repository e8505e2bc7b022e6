//! The operations that tests need from every database, and the ledger that records handlers' effects.

use std::path::PathBuf;
use std::time::Duration;

use inbox_runtime::testing::storage::max_concurrency;
use inbox_runtime::{InboxDatabase, Tx};
use sqlx::{AssertSqlSafe, Pool};

use crate::orders::OrderPlaced;

/// A database that tests can create from scratch.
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
    fn fresh(connections: u32) -> impl Future<Output = Sandbox<Self>> + Send;

    /// Inserts a ledger row and adds the amount to the account, as most test handlers do.
    fn bill(
        tx: &mut Tx<Self>,
        order: &OrderPlaced,
        id: &str,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    /// Runs SQL outside any inbox.
    fn run(pool: &Pool<Self>, sql: &str) -> impl Future<Output = ()> + Send;

    /// Waits until a session of this database is blocked on a lock. SQLite cannot report that, so it sleeps instead.
    fn until_one_waits(pool: &Pool<Self>) -> impl Future<Output = ()> + Send;

    /// Runs a query that returns one integer. NULL becomes 0.
    fn number(pool: &Pool<Self>, sql: &str) -> impl Future<Output = i64> + Send;

    /// Returns the first column of every row, as text.
    fn texts(pool: &Pool<Self>, sql: &str) -> impl Future<Output = Vec<String>> + Send;

    /// Returns the first column of every row, as bytes.
    fn bytes(pool: &Pool<Self>, sql: &str) -> impl Future<Output = Vec<Vec<u8>>> + Send;

    /// Asserts that every pooled connection is outside a transaction, can write, and has its initial settings.
    fn assert_clean(pool: &Pool<Self>) -> impl Future<Output = ()> + Send;
}

/// The database of one test.
#[derive(Debug)]
pub struct Sandbox<Db: TestDatabase> {
    /// A pool connected to the database.
    pub pool: Pool<Db>,
    /// The database's URL or file path, for other processes.
    pub url: String,
    pub(super) folder: TemporaryFolder,
}

/// SQLite's directory, which is deleted on drop. Other databases are deleted together with their server.
#[derive(Debug)]
pub(super) struct TemporaryFolder(pub(super) Option<PathBuf>);

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        if let Some(folder) = &self.0 {
            let _ = std::fs::remove_dir_all(folder);
        }
    }
}

/// Drops all tables that the migrations create.
pub const DROP_INBOX_TABLES: &str = "
    DROP TABLE IF EXISTS inbox_processed_messages; DROP TABLE IF EXISTS inbox_dead_letters;
    DROP TABLE IF EXISTS inbox_attempts; DROP TABLE IF EXISTS inbox_messages; DROP TABLE IF EXISTS inbox_locks;
    DROP TABLE IF EXISTS inbox_audit; DROP TABLE IF EXISTS inbox_outbox; DROP TABLE IF EXISTS inbox_steps;
    DROP TABLE IF EXISTS inbox_reports; DROP TABLE IF EXISTS inbox_consumers; DROP TABLE IF EXISTS inbox_namespace;
    DROP TABLE IF EXISTS inbox_partitioned_claims; DROP TABLE IF EXISTS _inbox_migrations;";

pub(super) const LEDGER: &str = "
    CREATE TABLE accounts (id VARCHAR(255) PRIMARY KEY, balance BIGINT NOT NULL);
    INSERT INTO accounts (id, balance) VALUES ('acc-1', 0), ('acc-2', 0);";

impl<Db: TestDatabase> Sandbox<Db> {
    /// Opens another pool on the same database, as a second process would.
    pub async fn another_pool(&self, connections: u32) -> Pool<Db> {
        let options = self.pool.connect_options();
        sqlx::pool::PoolOptions::new()
            .max_connections(connections)
            .acquire_timeout(Duration::from_secs(5))
            .connect_with(Clone::clone(&*options))
            .await
            .expect("no connection to the test database")
    }

    /// Keeps the database after the test, for debugging.
    pub fn keep(&mut self) {
        self.folder.0 = None;
    }

    /// Counts the ledger rows of one message.
    pub async fn ledger_rows(&self, id: &str) -> i64 {
        Db::number(
            &self.pool,
            &format!("SELECT count(*) FROM ledger WHERE msg_id = '{id}'"),
        )
        .await
    }

    /// Counts all ledger rows.
    pub async fn ledger_total(&self) -> i64 {
        Db::number(&self.pool, "SELECT count(*) FROM ledger").await
    }

    /// Returns the balance of an account.
    pub async fn balance(&self, account: &str) -> i64 {
        Db::number(
            &self.pool,
            &format!("SELECT balance FROM accounts WHERE id = '{account}'"),
        )
        .await
    }

    /// Counts the claims of one message, across all consumers.
    pub async fn claims(&self, id: &str) -> i64 {
        let sql =
            format!("SELECT count(*) FROM inbox_processed_messages WHERE message_id = '{id}'");
        Db::number(&self.pool, &sql).await
    }

    /// Counts all claims.
    pub async fn claims_total(&self) -> i64 {
        Db::number(&self.pool, "SELECT count(*) FROM inbox_processed_messages").await
    }

    /// Returns the reasons of all dead letters, oldest first.
    pub async fn dead_letters(&self) -> Vec<String> {
        Db::texts(
            &self.pool,
            "SELECT reason FROM inbox_dead_letters WHERE discarded_at IS NULL ORDER BY id",
        )
        .await
    }

    /// Returns the failure texts of all dead letters, oldest first.
    pub async fn dead_letter_texts(&self) -> Vec<String> {
        Db::texts(
            &self.pool,
            "SELECT failure FROM inbox_dead_letters WHERE discarded_at IS NULL ORDER BY id",
        )
        .await
    }

    /// Returns the number of failed attempts recorded for one message.
    pub async fn attempts(&self, id: &str) -> i64 {
        Db::number(
            &self.pool,
            &format!("SELECT sum(attempts) FROM inbox_attempts WHERE message_id = '{id}'"),
        )
        .await
    }

    /// Asserts that the ledger and the claims contain each of `ids` once, and nothing else.
    pub async fn assert_stored_exactly(&self, ids: impl IntoIterator<Item = String>) {
        let mut ids = Vec::from_iter(ids);
        ids.sort();
        for sql in [
            "SELECT msg_id FROM ledger",
            "SELECT message_id FROM inbox_processed_messages",
        ] {
            let mut stored = Db::texts(&self.pool, sql).await;
            stored.sort();
            assert_eq!(stored, ids, "{sql}");
        }
        self.assert_balanced().await;
    }

    async fn assert_balanced(&self) {
        let difference = "SELECT balance - (SELECT COALESCE(sum(amount), 0) FROM ledger WHERE account = 'acc-1') \
                          FROM accounts WHERE id = 'acc-1'";
        let difference = Db::number(&self.pool, difference).await;
        assert_eq!(difference, 0, "balance and ledger disagree");
    }

    /// Asserts that a message has one ledger row and one claim, and that the balance matches the ledger.
    pub async fn assert_stored_once(&self, id: &str) {
        assert_eq!(self.ledger_rows(id).await, 1, "ledger rows of {id}");
        assert_eq!(self.claims(id).await, 1, "claims of {id}");
        self.assert_balanced().await;
    }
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

/// Implements the shared methods of [`TestDatabase`]. This is a macro because queries need a concrete database.
macro_rules! same_on_each_database {
    () => {
        async fn bill(
            tx: &mut inbox_runtime::Tx<Self>,
            order: &$crate::orders::OrderPlaced,
            id: &str,
        ) -> Result<(), sqlx::Error> {
            use $crate::database::sandbox::with_placeholders;
            let row = "INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)";
            sqlx::query(with_placeholders::<Self>(row))
                .bind(&order.account)
                .bind(order.amount)
                .bind(id)
                .execute(&mut *tx)
                .await?;
            let sum = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
            sqlx::query(with_placeholders::<Self>(sum))
                .bind(order.amount)
                .bind(&order.account)
                .execute(&mut *tx)
                .await?;
            Ok(())
        }

        async fn run(pool: &Pool<Self>, sql: &str) {
            pool.execute(sqlx::raw_sql(AssertSqlSafe(sql)))
                .await
                .unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
    };
}
pub(super) use same_on_each_database;
