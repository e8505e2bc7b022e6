//! What tests ask of any database, and the ledger that effects are asserted on.

use std::path::PathBuf;
use std::time::Duration;

use inbox_runtime::testing::storage::max_concurrency;
use inbox_runtime::{InboxDatabase, Tx};
use sqlx::{AssertSqlSafe, Pool};

use crate::orders::OrderPlaced;

/// A database that tests can make anew.
pub trait TestDatabase: InboxDatabase {
    /// Whether placeholders are `$1`, `$2`, .. instead of `?`.
    const NUMBERS_PLACEHOLDERS: bool = true;

    /// Whether a handler's ROLLBACK is refused, so that its transaction goes on as if nothing had been asked.
    const REFUSES_ROLLBACK: bool = false;

    /// What stands around a name.
    const QUOTE: char = '"';

    /// The time in so many seconds, as an expression for a column of ours.
    fn in_seconds(seconds: i64) -> String;

    /// An empty database with the ledger and the inbox tables, and a pool of `connections` on it.
    fn fresh(connections: u32) -> impl Future<Output = Sandbox<Self>> + Send;

    /// The usual body of a handler: one ledger row, and the amount added to the account.
    fn bill(
        tx: &mut Tx<Self>,
        order: &OrderPlaced,
        id: &str,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    /// Runs SQL outside any inbox.
    fn run(pool: &Pool<Self>, sql: &str) -> impl Future<Output = ()> + Send;

    /// Waits until a session of this database waits for what another one holds. On SQLite that is to be seen nowhere, and a
    /// while has to do.
    fn until_one_waits(pool: &Pool<Self>) -> impl Future<Output = ()> + Send;

    /// The one integer that a query answers (NULL: 0).
    fn number(pool: &Pool<Self>, sql: &str) -> impl Future<Output = i64> + Send;

    /// The first column of every row, as text.
    fn texts(pool: &Pool<Self>, sql: &str) -> impl Future<Output = Vec<String>> + Send;

    /// The first column of every row, as bytes.
    fn bytes(pool: &Pool<Self>, sql: &str) -> impl Future<Output = Vec<Vec<u8>>> + Send;

    /// "The pool is clean": each of its connections is outside any transaction, can write, and has the settings of a
    /// new one.
    ///
    /// # Panics
    ///
    /// When it is not so.
    fn assert_clean(pool: &Pool<Self>) -> impl Future<Output = ()> + Send;
}

/// A database of one test.
#[derive(Debug)]
pub struct Sandbox<Db: TestDatabase> {
    /// Connections to it.
    pub pool: Pool<Db>,
    /// Its address, for other processes.
    pub url: String,
    pub(super) folder: TemporaryFolder,
}

/// SQLite's folder, deleted with this. A server's databases go when the server is thrown away.
#[derive(Debug)]
pub(super) struct TemporaryFolder(pub(super) Option<PathBuf>);

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        if let Some(folder) = &self.0 {
            let _ = std::fs::remove_dir_all(folder);
        }
    }
}

/// Drops all that the migrations have made.
pub const DROP_INBOX_TABLES: &str = "
    DROP TABLE IF EXISTS inbox_processed_messages; DROP TABLE IF EXISTS inbox_dead_letters;
    DROP TABLE IF EXISTS inbox_attempts; DROP TABLE IF EXISTS inbox_messages; DROP TABLE IF EXISTS inbox_locks;
    DROP TABLE IF EXISTS inbox_audit; DROP TABLE IF EXISTS inbox_outbox; DROP TABLE IF EXISTS inbox_steps;
    DROP TABLE IF EXISTS inbox_reports; DROP TABLE IF EXISTS inbox_consumers; DROP TABLE IF EXISTS _inbox_migrations;";

pub(super) const LEDGER: &str = "
    CREATE TABLE accounts (id VARCHAR(255) PRIMARY KEY, balance BIGINT NOT NULL);
    INSERT INTO accounts (id, balance) VALUES ('acc-1', 0), ('acc-2', 0);";

impl<Db: TestDatabase> Sandbox<Db> {
    /// Another pool on the same database, as another process has it.
    ///
    /// # Panics
    ///
    /// When the database does not answer.
    pub async fn another_pool(&self, connections: u32) -> Pool<Db> {
        let options = self.pool.connect_options();
        sqlx::pool::PoolOptions::new()
            .max_connections(connections)
            .acquire_timeout(Duration::from_secs(5))
            .connect_with(Clone::clone(&*options))
            .await
            .expect("no connection to the test database")
    }

    /// Leaves the database behind, for a person to look at.
    pub fn keep(&mut self) {
        self.folder.0 = None;
    }

    /// Ledger rows of one message.
    pub async fn ledger_rows(&self, id: &str) -> i64 {
        Db::number(
            &self.pool,
            &format!("SELECT count(*) FROM ledger WHERE msg_id = '{id}'"),
        )
        .await
    }

    /// All ledger rows.
    pub async fn ledger_total(&self) -> i64 {
        Db::number(&self.pool, "SELECT count(*) FROM ledger").await
    }

    /// The balance of an account.
    pub async fn balance(&self, account: &str) -> i64 {
        Db::number(
            &self.pool,
            &format!("SELECT balance FROM accounts WHERE id = '{account}'"),
        )
        .await
    }

    /// Claims of one message, whoever made them.
    pub async fn claims(&self, id: &str) -> i64 {
        let sql =
            format!("SELECT count(*) FROM inbox_processed_messages WHERE message_id = '{id}'");
        Db::number(&self.pool, &sql).await
    }

    /// All claims.
    pub async fn claims_total(&self) -> i64 {
        Db::number(&self.pool, "SELECT count(*) FROM inbox_processed_messages").await
    }

    /// Reasons of all dead letters, oldest first.
    pub async fn dead_letters(&self) -> Vec<String> {
        Db::texts(
            &self.pool,
            "SELECT reason FROM inbox_dead_letters ORDER BY id",
        )
        .await
    }

    /// The failure texts of all dead letters, oldest first.
    pub async fn dead_letter_texts(&self) -> Vec<String> {
        Db::texts(
            &self.pool,
            "SELECT failure FROM inbox_dead_letters ORDER BY id",
        )
        .await
    }

    /// Counted failures of one message.
    pub async fn attempts(&self, id: &str) -> i64 {
        Db::number(
            &self.pool,
            &format!("SELECT sum(attempts) FROM inbox_attempts WHERE message_id = '{id}'"),
        )
        .await
    }

    /// The ledger and the claims have each of `ids` once, and no other.
    ///
    /// # Panics
    ///
    /// When it is not so.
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

    /// "The effect is stored once": one ledger row, one claim, and the balance moved by it once.
    ///
    /// # Panics
    ///
    /// When it is not so.
    pub async fn assert_stored_once(&self, id: &str) {
        assert_eq!(self.ledger_rows(id).await, 1, "ledger rows of {id}");
        assert_eq!(self.claims(id).await, 1, "claims of {id}");
        self.assert_balanced().await;
    }
}

/// As many workers as `wanted`, or as the database can have.
#[must_use]
pub fn workers<Db: InboxDatabase>(wanted: usize) -> usize {
    max_concurrency::<Db>().map_or(wanted, |most| wanted.min(most))
}

/// SQL with the placeholders `$1`, `$2`, .. in their order, as the database writes them.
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

/// The methods of [`TestDatabase`] that read the same everywhere: only a concrete database can run a query.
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
