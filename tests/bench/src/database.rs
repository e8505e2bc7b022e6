//! The benchmark's PostgreSQL database: its tables, and the paths to it.

use std::time::{Duration, Instant};

use sqlx::postgres::PgConnectOptions;
use sqlx::{
    AssertSqlSafe, ConnectOptions as _, Connection as _, Executor as _, PgConnection, PgPool,
};

use crate::Result;
use crate::ledger::{connect, insert_accounts};
use crate::network::DelayProxy;
use crate::options::variable;
use crate::results::Spread;
use crate::stopwatch::Pid;

pub(crate) const DATABASE: &str = "inbox_bench";
const TABLES: &str = "
    CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL);
    CREATE TABLE ledger (id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        account BIGINT NOT NULL, amount BIGINT NOT NULL, msg_id TEXT NOT NULL);";

/// Ends the sessions first, because those of a failed measurement can still hold locks.
const EMPTY: &str = "
    DO $$ DECLARE part regclass; BEGIN
        PERFORM pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE datname = current_database() AND usename <> current_user;
        FOR part IN SELECT inhrelid FROM pg_inherits WHERE inhparent = 'inbox_partitioned_claims'::regclass LOOP
            EXECUTE format('DROP TABLE %s', part);
        END LOOP;
        EXECUTE (SELECT 'TRUNCATE ledger, accounts, ' || string_agg(tablename, ', ') FROM pg_tables
            WHERE tablename LIKE 'inbox%' AND tablename <> 'inbox_namespace');
        ALTER TABLE inbox_messages ALTER COLUMN payload SET COMPRESSION default;
    END $$";

/// Stands for a cloud disk or a synchronous standby. Commits that wait at the same time share it, as they would there.
const COMMIT_DELAY: Duration = Duration::from_micros(1_500);

/// How the clients reach the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    Direct,
    /// Through the proxy.
    Delayed,
    /// Directly, to a server whose commits take [`COMMIT_DELAY`] longer.
    SlowCommit,
}

impl Path {
    pub(crate) const ALL: [Self; 2] = [Self::Direct, Self::Delayed];

    /// Returns a label without a time, because only [`Database::round_trip`] knows how long the path takes.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Direct => "loopback",
            Self::Delayed => "delayed",
            Self::SlowCommit => "slow commit",
        }
    }
}

#[derive(Debug)]
pub(crate) struct Database {
    admin: PgConnection,
    admin_options: PgConnectOptions,
    options: PgConnectOptions,
    proxy: DelayProxy,
    server: Pid,
    version: String,
}

impl Database {
    /// Recreates the database on the server from `tests/services env`.
    pub(crate) async fn create() -> Result<Self> {
        let options = address("POSTGRES_URL")?.database(DATABASE);
        let admin = address("POSTGRES_ADMIN_URL")?;
        let mut server = admin.connect().await?;
        let owner = options.get_username();
        for sql in [
            format!("DROP DATABASE IF EXISTS {DATABASE} WITH (FORCE)"),
            format!("CREATE DATABASE {DATABASE} OWNER {owner}"),
        ] {
            server.execute(sqlx::raw_sql(AssertSqlSafe(sql))).await?;
        }
        let (postmaster, version): (String, String) = sqlx::query_as(
            "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1), current_setting('server_version')",
        )
        .fetch_one(&mut server)
        .await?;
        server.close().await?;
        let admin_options = admin.database(DATABASE);
        let database = Self {
            admin: admin_options.connect().await?,
            admin_options,
            proxy: DelayProxy::to_database(options.get_host(), options.get_port()).await?,
            options,
            server: Pid(postmaster.trim().parse()?),
            version,
        };
        let pool = database.pool(Path::Direct, 1).await?;
        pool.execute(sqlx::raw_sql(TABLES)).await?;
        inbox_runtime::migrate(&pool).await?;
        pool.close().await;
        Ok(database)
    }

    pub(crate) const fn server(&self) -> Pid {
        self.server
    }

    /// Returns a superuser connection.
    pub(crate) const fn admin(&mut self) -> &mut PgConnection {
        &mut self.admin
    }

    pub(crate) fn version(&self) -> &str {
        self.version.split(' ').next().unwrap_or_default()
    }

    /// Returns the connection options for a client.
    pub(crate) fn place(&self, path: Path) -> PgConnectOptions {
        match path {
            Path::Direct | Path::SlowCommit => self.options.clone(),
            Path::Delayed => self
                .options
                .clone()
                .host("127.0.0.1")
                .port(self.proxy.port()),
        }
    }

    /// Returns a pool with all of its connections open.
    pub(crate) async fn pool(&self, path: Path, connections: u32) -> Result<PgPool> {
        connect(self.place(path), connections).await
    }

    /// Returns the median round-trip time of `SELECT 1`.
    pub(crate) async fn round_trip(&self, path: Path) -> Result<Duration> {
        let mut conn = self.place(path).connect().await?;
        let mut times = Vec::new();
        for _ in 0..500 {
            let started = Instant::now();
            conn.execute("SELECT 1").await?;
            times.push(started.elapsed().as_secs_f64());
        }
        conn.close().await?;
        Ok(Duration::from_secs_f64(
            Spread::of(times.into_iter()).median,
        ))
    }

    /// Ends all clients' sessions, resets the tables and flushes the server's pending writes.
    pub(crate) async fn empty(&self) -> Result<()> {
        let mut admin = self.admin_options.connect().await?;
        admin
            .execute(AssertSqlSafe(format!(
                "ALTER DATABASE {DATABASE} RESET ALL"
            )))
            .await?;
        admin.execute(EMPTY).await?;
        admin.execute(insert_accounts()).await?;
        admin.execute("VACUUM ANALYZE accounts").await?;
        admin.execute("CHECKPOINT").await?;
        Ok(admin.close().await?)
    }

    /// Delays the commits of new sessions, until the tables are [emptied](Self::empty).
    pub(crate) async fn delay_commits(&self) -> Result<()> {
        let (alter, delay) = (
            format!("ALTER DATABASE {DATABASE} SET"),
            COMMIT_DELAY.as_micros(),
        );
        let sql = format!("{alter} commit_siblings = 0; {alter} commit_delay = {delay}");
        let mut admin = self.admin_options.connect().await?;
        admin.execute(AssertSqlSafe(sql)).await?;
        Ok(admin.close().await?)
    }

    /// Flushes pending writes, so that they do not slow down the next run.
    pub(crate) async fn checkpoint(&mut self) -> Result<()> {
        self.admin.execute("CHECKPOINT").await?;
        Ok(())
    }
}

pub(crate) fn address(name: &str) -> Result<PgConnectOptions> {
    Ok(variable(name)?.parse()?)
}
