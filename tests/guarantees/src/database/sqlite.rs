//! Test databases in SQLite files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::Tx;
use inbox_runtime::brokers::memory::MemoryBroker;
use sqlx::sqlite::{SqliteConnectOptions, SqliteConnection, SqliteJournalMode, SqlitePoolOptions};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Executor as _, Pool, Sqlite};

use super::operations::{TestDatabase, bill_order};
use super::sandbox::{Cleanup, LEDGER, Sandbox};
use crate::environment::unique;
use crate::orders::OrderPlaced;

impl Sandbox<Sqlite> {
    /// Creates an empty database in `folder`. Dropping the sandbox deletes the directory `around`.
    pub(crate) async fn in_folder(folder: &Path, around: PathBuf, connections: u32) -> Self {
        std::fs::create_dir_all(folder).expect("no folder for the test database");
        let file = folder.join("test.db");
        let pool = sqlite_pool(&file, connections).await;
        let ledger = "CREATE TABLE ledger (id INTEGER PRIMARY KEY, \
                      account TEXT NOT NULL, amount BIGINT NOT NULL, msg_id TEXT NOT NULL);";
        Sqlite::run(&pool, &format!("{ledger}{LEDGER}")).await;
        inbox_runtime::migrate(&pool).await.expect("migrations");
        Self {
            pool,
            url: file.display().to_string(),
            broker: MemoryBroker::new(),
            cleanup: Cleanup::new(move || drop(std::fs::remove_dir_all(around))),
        }
    }
}

/// Opens a pool on a SQLite file with the recommended settings: WAL and `synchronous = FULL`.
pub async fn sqlite_pool(file: &Path, connections: u32) -> Pool<Sqlite> {
    let options = SqliteConnectOptions::new()
        .filename(file)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    SqlitePoolOptions::new()
        .max_connections(connections)
        .acquire_timeout(Duration::from_secs(5))
        .connect_with(options)
        .await
        .expect("no connection to the test database")
}

#[async_trait]
impl TestDatabase for Sqlite {
    fn in_seconds(seconds: i64) -> String {
        format!("strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '{seconds:+} seconds')")
    }

    async fn fresh(connections: u32) -> Sandbox<Self> {
        let folder = std::env::temp_dir().join(unique("inbox"));
        Sandbox::in_folder(&folder, folder.clone(), connections).await
    }

    async fn bill(tx: &mut Tx<Self>, order: &OrderPlaced, id: &str) -> Result<(), sqlx::Error> {
        bill_order!(tx, order, id)
    }

    async fn run(pool: &Pool<Self>, sql: &str) {
        pool.execute(sqlx::raw_sql(AssertSqlSafe(sql)))
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error}"));
    }

    async fn until_one_waits(_pool: &Pool<Self>) {
        tokio::time::sleep(Duration::from_millis(300)).await;
    }

    async fn number(pool: &Pool<Self>, sql: &str) -> i64 {
        let sql = format!("SELECT COALESCE(({sql}), 0)");
        sqlx::query_scalar(AssertSqlSafe(sql.as_str()))
            .fetch_one(pool)
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    async fn texts(pool: &Pool<Self>, sql: &str) -> Vec<String> {
        sqlx::query_scalar(AssertSqlSafe(sql))
            .fetch_all(pool)
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    async fn bytes(pool: &Pool<Self>, sql: &str) -> Vec<Vec<u8>> {
        sqlx::query_scalar(AssertSqlSafe(sql))
            .fetch_all(pool)
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    async fn assert_clean(pool: &Pool<Self>) {
        async fn busy_timeout(conn: &mut SqliteConnection) -> i64 {
            let timeout = sqlx::query_scalar("PRAGMA busy_timeout");
            timeout.fetch_one(conn).await.expect("the timeout")
        }
        let mut new = pool
            .connect_options()
            .connect()
            .await
            .expect("a connection");
        let new = busy_timeout(&mut new).await;
        let mut all = Vec::new();
        for _ in 0..pool.size() {
            let mut conn = pool.acquire().await.expect("a connection");
            // BEGIN fails inside a transaction, and a leftover commit hook would reject the COMMIT.
            conn.execute(sqlx::raw_sql(
                "BEGIN IMMEDIATE; UPDATE accounts SET balance = balance; COMMIT",
            ))
            .await
            .expect("a connection outside any transaction, that can write");
            assert_eq!(
                busy_timeout(&mut conn).await,
                new,
                "busy_timeout of a pooled connection"
            );
            all.push(conn);
        }
    }
}
