//! Prepares empty tables on each kind of database.

use sqlx::mysql::MySqlConnectOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteSynchronous};
use sqlx::{AssertSqlSafe, Executor as _, MySql, MySqlPool, Postgres, Sqlite, SqlitePool};
use tempfile::TempDir;

use crate::Result;
use crate::database::{DATABASE, Database, Path, address};
use crate::ledger::{ConnectOptions, Ledger, insert_accounts};
use crate::network::DelayProxy;
use crate::options::{Options, variable};
use crate::results::{Comparison, on_each_path};
use crate::stopwatch::Pid;

const MARIADB_TABLES: &str = "
    CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL);
    CREATE TABLE ledger (id BIGINT AUTO_INCREMENT PRIMARY KEY,
        account BIGINT NOT NULL, amount BIGINT NOT NULL, msg_id VARCHAR(255) NOT NULL)";

const SQLITE_TABLES: &str = "
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);
    CREATE TABLE ledger (id INTEGER PRIMARY KEY,
        account INTEGER NOT NULL, amount INTEGER NOT NULL, msg_id TEXT NOT NULL)";

/// A database with empty tables, as both sides reach it.
pub(crate) struct Server<Db: Ledger> {
    pub(crate) name: String,
    pub(crate) options: ConnectOptions<Db>,
    pub(crate) process: Option<Pid>,
    _proxy: Option<DelayProxy>,
    _folder: Option<TempDir>,
}

impl<Db: Ledger> Server<Db> {
    /// Runs `compare` on a new server for each path, and returns the server's name and the ratios as cells.
    pub(crate) async fn compare(
        options: &Options,
        server: impl AsyncFn(Path) -> Result<Option<Self>>,
        compare: impl AsyncFn(&Self) -> Result<Comparison>,
    ) -> Result<String> {
        let mut name = String::new();
        let compare = async |path| {
            let Some(server) = server(path).await? else {
                return Ok(None);
            };
            name.clone_from(&server.name);
            compare(&server).await.map(Some)
        };
        let ratios = on_each_path(options, compare).await?;
        Ok(format!("{name} | {ratios}"))
    }
}

impl Server<Postgres> {
    pub(crate) async fn postgres(database: &Database, path: Path) -> Result<Self> {
        database.empty().await?;
        if path == Path::SlowCommit {
            database.delay_commits().await?;
        }
        Ok(Self {
            name: "PostgreSQL".to_owned(),
            options: database.place(path),
            process: Some(database.server()),
            _proxy: None,
            _folder: None,
        })
    }

    /// Adds the latency in front of the pooler, because hosts run it next to the database.
    pub(crate) async fn pooler(database: &Database, path: Path) -> Result<Self> {
        let version = variable("INBOX_BENCH_PGBOUNCER")?;
        // `tests/services` turns the cache off in the URL if the pooler does not support it.
        let is_uncached = variable("PGBOUNCER_URL")?.contains("statement-cache-capacity=0");
        let cache = if is_uncached { "off" } else { "on" };
        let options = address("PGBOUNCER_URL")?.database(DATABASE);
        let (port, proxy) = port_on(path, options.get_host(), options.get_port()).await?;
        Ok(Self {
            name: format!("PgBouncer {version}, statement cache {cache}"),
            options: options.port(port),
            _proxy: proxy,
            ..Self::postgres(database, path).await?
        })
    }
}

impl Server<MySql> {
    pub(crate) async fn mariadb(path: Path) -> Result<Self> {
        let options: MySqlConnectOptions = variable("MYSQL_URL")?.parse()?;
        let admin = MySqlPool::connect_with(options.clone()).await?;
        let create = format!("DROP DATABASE IF EXISTS {DATABASE}; CREATE DATABASE {DATABASE}");
        admin.execute(AssertSqlSafe(create)).await?;
        let about = sqlx::query_as(
            "SELECT concat(if(version() LIKE '%MariaDB%', 'MariaDB ', 'MySQL '), substring_index(version(), '-', 1)), \
             @@pid_file",
        );
        let (name, pid_file): (String, String) = about.fetch_one(&admin).await?;

        let options = options.database(DATABASE);
        let pool = MySqlPool::connect_with(options.clone()).await?;
        pool.execute(MARIADB_TABLES).await?;
        pool.execute(insert_accounts()).await?;
        inbox_runtime::migrate(&pool).await?;
        let (port, proxy) = port_on(path, options.get_host(), options.get_port()).await?;
        Ok(Self {
            name,
            options: options.port(port),
            process: Some(Pid(std::fs::read_to_string(pid_file)?.trim().parse()?)),
            _proxy: proxy,
            _folder: None,
        })
    }
}

impl Server<Sqlite> {
    /// Returns `None` for the delayed path, because there is no network.
    pub(crate) async fn sqlite(path: Path) -> Result<Option<Self>> {
        if path == Path::Delayed {
            return Ok(None);
        }
        let folder = tempfile::Builder::new().prefix("inbox-bench").tempdir()?;
        let options = SqliteConnectOptions::new()
            .filename(folder.path().join("bench.sqlite"))
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Full);
        let pool = SqlitePool::connect_with(options.clone()).await?;
        pool.execute(SQLITE_TABLES).await?;
        pool.execute(insert_accounts()).await?;
        inbox_runtime::migrate(&pool).await?;
        pool.close().await;
        Ok(Some(Self {
            name: "SQLite".to_owned(),
            options,
            process: None,
            _proxy: None,
            _folder: Some(folder),
        }))
    }
}

/// Returns the port that leads to a local server on this path, and the proxy that listens there.
async fn port_on(path: Path, host: &str, port: u16) -> Result<(u16, Option<DelayProxy>)> {
    if path != Path::Delayed {
        return Ok((port, None));
    }
    let proxy = DelayProxy::to_database(host, port).await?;
    Ok((proxy.port(), Some(proxy)))
}
