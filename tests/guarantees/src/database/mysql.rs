//! Test databases on MariaDB or MySQL.
//!
//! Where their SQL differs, tests include both forms: only MariaDB runs `/*M! .. */`, and only MySQL runs `/*!80000 ..
//! */`.

use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::Tx;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::testing::TimeLimit;
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions, MySqlRow};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Executor as _, MySql, Pool, Row as _};

use super::operations::{TestDatabase, bill_order};
use super::sandbox::{Cleanup, LEDGER, Sandbox};
use crate::environment::{environment, unique};
use crate::orders::OrderPlaced;
use crate::waiting::{LIMIT, eventually};

impl Sandbox<MySql> {
    /// Creates an empty database on the server at `address`.
    pub async fn on_mysql_server(address: &str, connections: u32) -> Self {
        let server: MySqlConnectOptions = address.parse().expect("invalid server URL");
        let name = unique("t");
        let create = format!("CREATE DATABASE {name}");
        let mut conn = server
            .connect()
            .await
            .expect("failed to connect to the server");
        conn.execute(sqlx::raw_sql(AssertSqlSafe(create)))
            .await
            .expect("no test database");
        let options = server.database(&name);
        let url = options.to_url_lossy().to_string();
        let pool = mysql_pool(options, connections).await;
        let ledger = "CREATE TABLE ledger (id BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, \
                      account VARCHAR(255) NOT NULL, amount BIGINT NOT NULL, msg_id VARBINARY(255) NOT NULL);";
        MySql::run(&pool, &format!("{ledger}{LEDGER}")).await;
        inbox_runtime::migrate(&pool).await.expect("migrations");
        Self {
            pool,
            url,
            broker: MemoryBroker::new(),
            cleanup: Cleanup::default(),
        }
    }

    /// Returns `true` for MariaDB and `false` for MySQL.
    pub async fn is_mariadb(&self) -> bool {
        MySql::number(&self.pool, "SELECT VERSION() LIKE '%MariaDB%'").await == 1
    }
}

/// Connects a pool to a MariaDB or MySQL database.
pub async fn mysql_pool(options: MySqlConnectOptions, connections: u32) -> Pool<MySql> {
    MySqlPoolOptions::new()
        .max_connections(connections)
        .acquire_timeout(Duration::from_secs(5))
        .connect_with(options)
        .await
        .expect("no connection to the test database")
}

#[async_trait]
impl TestDatabase for MySql {
    const NUMBERS_PLACEHOLDERS: bool = false;
    const REFUSES_ROLLBACK: bool = true;
    const QUOTE: char = '`';

    fn in_seconds(seconds: i64) -> String {
        format!("UTC_TIMESTAMP(6) + INTERVAL {seconds} SECOND")
    }

    async fn fresh(connections: u32) -> Sandbox<Self> {
        Sandbox::on_mysql_server(&environment("MYSQL_URL"), connections).await
    }

    async fn bill(tx: &mut Tx<Self>, order: &OrderPlaced, id: &str) -> Result<(), sqlx::Error> {
        bill_order!(tx, order, id)
    }

    async fn run(pool: &Pool<Self>, sql: &str) {
        pool.execute(sqlx::raw_sql(AssertSqlSafe(sql)))
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error}"));
    }

    async fn until_one_waits(pool: &Pool<Self>) {
        // The server's lock list is a cache that frequent polling keeps stale. Only a lock wait takes this long.
        let waiting = "SELECT COUNT(*) FROM /*M! information_schema.PROCESSLIST */ \
                       /*!80000 performance_schema.processlist */ WHERE DB = DATABASE() \
                       AND ID <> CONNECTION_ID() AND INFO IS NOT NULL AND /*M! TIME_MS > 200 */ /*!80000 TIME > 1 */";
        eventually("a session waits for another", || async {
            Self::number(pool, waiting).await > 0
        })
        .await;
    }

    async fn number(pool: &Pool<Self>, sql: &str) -> i64 {
        let sql = format!("SELECT CAST(COALESCE(({sql}), 0) AS SIGNED)");
        pool.fetch_one(sqlx::raw_sql(AssertSqlSafe(sql.as_str())))
            .await
            .and_then(|row| row.try_get(0))
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    async fn texts(pool: &Pool<Self>, sql: &str) -> Vec<String> {
        let texts = Self::bytes(pool, sql).await.into_iter();
        texts
            .map(|text| String::from_utf8(text).expect("no text"))
            .collect()
    }

    async fn bytes(pool: &Pool<Self>, sql: &str) -> Vec<Vec<u8>> {
        // The text protocol returns every type as text.
        let rows: Vec<MySqlRow> = pool
            .fetch_all(sqlx::raw_sql(AssertSqlSafe(sql)))
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error}"));
        rows.iter()
            .map(|row| row.try_get_unchecked(0))
            .collect::<Result<_, _>>()
            .unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    async fn assert_clean(pool: &Pool<Self>) {
        let mut all = Vec::new();
        for _ in 0..pool.size() {
            let mut conn = pool.acquire().await.expect("a connection");
            // Autocommits if no transaction is open.
            conn.execute("UPDATE accounts SET balance = balance")
                .await
                .expect("a connection that can write");
            // Fails inside a transaction.
            conn.execute("SET TRANSACTION READ WRITE; COMMIT")
                .await
                .expect("a connection outside any transaction");
            let state: String = sqlx::query_scalar(
                "SELECT CONCAT_WS(' ', @@autocommit + 0, /*M! @@tx_read_only */ /*!80000 @@transaction_read_only */ + 0)",
            )
            .fetch_one(&mut *conn)
            .await
            .expect("the session's state");
            assert_eq!(
                state, "1 0",
                "autocommit and read-only of a pooled connection"
            );
            all.push(conn);
        }
        drop(all);
        // An open transaction locks the tables that it has used. The server's transaction list is no help, because it
        // is a cache that frequent polling keeps stale.
        let mut conn = pool.acquire().await.expect("a connection");
        let mut is_free = false;
        let mut time_limit = TimeLimit::new(LIMIT);
        while !is_free {
            assert!(
                time_limit.has_time_left(),
                "a transaction is open on the server"
            );
            is_free = conn
                .execute(sqlx::raw_sql(
                    "SET lock_wait_timeout = 1; \
                     LOCK TABLES accounts WRITE, ledger WRITE, inbox_processed_messages WRITE, \
                     inbox_attempts WRITE, inbox_dead_letters WRITE",
                ))
                .await
                .is_ok();
        }
        conn.execute("UNLOCK TABLES; SET lock_wait_timeout = DEFAULT")
            .await
            .expect("free tables");
    }
}
