//! The fixture that all tests share.

use std::fmt;
use std::time::Duration;

use inbox_runtime::adapter::{Capabilities, Disposition};
use inbox_runtime::admin::{Admin, Operator};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Envelope, Inbox, InboxBuilder};
use sqlx::{ConnectOptions as _, Pool};

use super::operations::TestDatabase;
use crate::waiting::{all_acked, eventually};

/// The name of the usual source, and of its queue.
const ORDERS: &str = "orders";

/// The fixture of one test: a database with the inbox's tables and a ledger, and an in-memory broker.
///
/// Create it with [`TestDatabase::fresh`]. Its builders have the library's defaults, so a test shows every setting that
/// it depends on. `CONTRIBUTING.md` has an example.
#[derive(Debug)]
pub struct Sandbox<Db: TestDatabase> {
    /// A pool connected to the database.
    pub pool: Pool<Db>,
    /// The database's URL or file path, for other processes.
    pub url: String,
    /// The broker. The sandbox's methods use its queue `orders`.
    pub broker: MemoryBroker,
    pub(super) cleanup: Cleanup,
}

/// Deletes a sandbox's database when it is dropped. A database without one is deleted together with its server.
#[derive(Default)]
pub(super) struct Cleanup(Option<Box<dyn FnOnce() + Send + Sync>>);

impl Cleanup {
    pub(super) fn new(delete: impl FnOnce() + Send + Sync + 'static) -> Self {
        Self(Some(Box::new(delete)))
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        // A failed test leaves its database for debugging.
        if let Some(delete) = self.0.take().filter(|_| !std::thread::panicking()) {
            delete();
        }
    }
}

impl fmt::Debug for Cleanup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cleanup").finish_non_exhaustive()
    }
}

/// Drops all tables that the migrations create.
pub const DROP_INBOX_TABLES: &str = "
    DROP TABLE IF EXISTS inbox_processed_messages; DROP TABLE IF EXISTS inbox_dead_letters;
    DROP TABLE IF EXISTS inbox_attempts; DROP TABLE IF EXISTS inbox_messages; DROP TABLE IF EXISTS inbox_locks;
    DROP TABLE IF EXISTS inbox_audit; DROP TABLE IF EXISTS inbox_outbox; DROP TABLE IF EXISTS inbox_steps;
    DROP TABLE IF EXISTS inbox_reports; DROP TABLE IF EXISTS inbox_consumers; DROP TABLE IF EXISTS inbox_namespace;
    DROP TABLE IF EXISTS inbox_relay; DROP TABLE IF EXISTS inbox_builds; DROP TABLE IF EXISTS inbox_positions;
    DROP TABLE IF EXISTS inbox_limits; DROP TABLE IF EXISTS inbox_limit_waits;
    DROP TABLE IF EXISTS inbox_partitioned_claims; DROP TABLE IF EXISTS _inbox_migrations;";

/// The number of the last migration.
pub const FORMAT: i64 = 3;

pub(super) const LEDGER: &str = "
    CREATE TABLE accounts (id VARCHAR(255) PRIMARY KEY, balance BIGINT NOT NULL);
    INSERT INTO accounts (id, balance) VALUES ('acc-1', 0), ('acc-2', 0);";

/// Inboxes and messages.
impl<Db: TestDatabase> Sandbox<Db> {
    /// Returns a builder without a source.
    pub fn builder(&self) -> InboxBuilder<Db> {
        Inbox::builder(self.pool.clone())
    }

    /// Returns a builder whose source `orders` receives the messages of [`publish`](Self::publish).
    pub fn inbox(&self) -> InboxBuilder<Db> {
        self.inbox_on(self.pool.clone())
    }

    /// Like [`inbox`](Self::inbox), with another pool, such as one that connects through a proxy.
    pub fn inbox_on(&self, pool: Pool<Db>) -> InboxBuilder<Db> {
        Inbox::builder(pool).source(ORDERS, self.broker.queue(ORDERS))
    }

    /// Like [`inbox`](Self::inbox), with a source that has only these capabilities.
    ///
    /// With `Capabilities::new()`, the source cannot delay messages, so long retries are parked.
    pub fn inbox_with(&self, capabilities: Capabilities) -> InboxBuilder<Db> {
        let source = self.broker.queue(ORDERS).with_capabilities(capabilities);
        self.builder().source(ORDERS, source)
    }

    /// Opens an [`Admin`] without an inbox, as the CLI does. Its changes are made by the operator "ada".
    pub async fn admin(&self) -> Admin<Db, Operator> {
        Admin::open(self.pool.clone(), &Tables::default())
            .await
            .expect("failed to open the admin")
            .as_operator("ada")
    }

    /// Publishes a message.
    pub fn publish(&self, message: Envelope) {
        self.broker.publish(ORDERS, message);
    }

    /// Publishes a message, and waits until all messages are acked.
    pub async fn deliver(&self, message: Envelope) {
        self.publish(message);
        self.until_acked().await;
    }

    /// Waits until all messages are acked, in every queue.
    pub async fn until_acked(&self) {
        all_acked(&self.broker).await;
    }

    /// Counts the acks of one message.
    #[must_use]
    pub fn acks(&self, id: &str) -> usize {
        let settled = self.broker.settled().into_iter();
        settled
            .filter(|one| one.message_id.as_deref() == Some(id))
            .filter(|one| one.disposition == Disposition::Ack)
            .count()
    }
}

/// Direct access to the database.
impl<Db: TestDatabase> Sandbox<Db> {
    /// Wraps a database that the test has set up itself, and creates no tables.
    #[must_use]
    pub fn on_pool(pool: Pool<Db>) -> Self {
        Self {
            url: pool.connect_options().to_url_lossy().into(),
            pool,
            broker: MemoryBroker::new(),
            cleanup: Cleanup::default(),
        }
    }

    /// Runs SQL outside any inbox.
    pub async fn run(&self, sql: &str) {
        Db::run(&self.pool, sql).await;
    }

    /// Runs a query that returns one integer. NULL becomes 0.
    pub async fn number(&self, sql: &str) -> i64 {
        Db::number(&self.pool, sql).await
    }

    /// Returns the first column of every row, as text.
    pub async fn texts(&self, sql: &str) -> Vec<String> {
        Db::texts(&self.pool, sql).await
    }

    /// Counts rows. `rows` is the SQL after FROM.
    pub async fn count(&self, rows: &str) -> i64 {
        self.number(&format!("SELECT count(*) FROM {rows}")).await
    }

    /// Waits until [`count`](Self::count) returns `count`.
    pub async fn until_count(&self, count: i64, rows: &str) {
        eventually(&format!("{count} rows in {rows}"), || async {
            self.count(rows).await == count
        })
        .await;
    }

    /// Returns another pool with the options of [`pool`](Self::pool), which connects on first use.
    #[must_use]
    pub fn lazy_pool(&self, connections: u32) -> Pool<Db> {
        let address = Clone::clone(&*self.pool.connect_options());
        let options = self.pool.options().clone().max_connections(connections);
        options.connect_lazy_with(address)
    }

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

    /// Lets another process take a running handler's lease on MariaDB 11.6 and later too. Their default level needs a
    /// lock on the leased row.
    #[must_use]
    pub fn without_snapshot_isolation(mut self) -> Self
    where
        for<'c> &'c mut Db::Connection: sqlx::Executor<'c, Database = Db>,
    {
        // Every other server sees only a comment.
        const SET: &str = "/*M!110602 SET innodb_snapshot_isolation = OFF */";
        let options = self.pool.options().clone().after_connect(|conn, _| {
            Box::pin(async { sqlx::raw_sql(SET).execute(conn).await.map(drop) })
        });
        self.pool = options.connect_lazy_with(Clone::clone(&*self.pool.connect_options()));
        self
    }

    /// Keeps the database after the test, for debugging.
    pub fn keep(&mut self) {
        self.cleanup.0 = None;
    }
}

/// The handlers' effects and the inbox's records.
impl<Db: TestDatabase> Sandbox<Db> {
    /// Returns the message id of each ledger row, oldest first.
    pub async fn ledger(&self) -> Vec<String> {
        self.texts("SELECT msg_id FROM ledger ORDER BY id").await
    }

    /// Counts the ledger rows of one message.
    pub async fn ledger_rows(&self, id: &str) -> i64 {
        self.number(&format!(
            "SELECT count(*) FROM ledger WHERE msg_id = '{id}'"
        ))
        .await
    }

    /// Counts all ledger rows.
    pub async fn ledger_total(&self) -> i64 {
        self.number("SELECT count(*) FROM ledger").await
    }

    /// Returns the balance of an account.
    pub async fn balance(&self, account: &str) -> i64 {
        self.number(&format!(
            "SELECT balance FROM accounts WHERE id = '{account}'"
        ))
        .await
    }

    /// Counts the claims of one message, across all consumers.
    pub async fn claims(&self, id: &str) -> i64 {
        let sql =
            format!("SELECT count(*) FROM inbox_processed_messages WHERE message_id = '{id}'");
        self.number(&sql).await
    }

    /// Counts all claims.
    pub async fn claims_total(&self) -> i64 {
        self.number("SELECT count(*) FROM inbox_processed_messages")
            .await
    }

    /// Returns the reasons of all dead letters, oldest first.
    pub async fn dead_letters(&self) -> Vec<String> {
        self.texts("SELECT reason FROM inbox_dead_letters WHERE discarded_at IS NULL ORDER BY id")
            .await
    }

    /// Returns the failure texts of all dead letters, oldest first.
    pub async fn dead_letter_texts(&self) -> Vec<String> {
        self.texts("SELECT failure FROM inbox_dead_letters WHERE discarded_at IS NULL ORDER BY id")
            .await
    }

    /// Returns the number of failed attempts recorded for one message.
    pub async fn attempts(&self, id: &str) -> i64 {
        self.number(&format!(
            "SELECT sum(attempts) FROM inbox_attempts WHERE message_id = '{id}'"
        ))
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
            let mut stored = self.texts(sql).await;
            stored.sort();
            assert_eq!(stored, ids, "{sql}");
        }
        self.assert_balanced().await;
    }

    /// Asserts that the balance matches the ledger.
    pub async fn assert_balanced(&self) {
        let difference = "SELECT balance - (SELECT COALESCE(sum(amount), 0) FROM ledger WHERE account = 'acc-1') \
                          FROM accounts WHERE id = 'acc-1'";
        let difference = self.number(difference).await;
        assert_eq!(difference, 0, "balance and ledger disagree");
    }

    /// Asserts that a message has one ledger row and one claim, and that the balance matches the ledger.
    pub async fn assert_stored_once(&self, id: &str) {
        assert_eq!(self.ledger_rows(id).await, 1, "ledger rows of {id}");
        assert_eq!(self.claims(id).await, 1, "claims of {id}");
        self.assert_balanced().await;
    }
}
