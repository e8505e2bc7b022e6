//! Test databases on PostgreSQL.

use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::Tx;
use inbox_runtime::brokers::memory::MemoryBroker;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Executor as _, Pool, Postgres, Row as _};

use super::operations::{TestDatabase, bill_order};
use super::sandbox::{Cleanup, Sandbox};
use super::template::{self, administer, ledger_sql};
use crate::citus::{self, Layout};
use crate::environment::{environment, unique};
use crate::orders::OrderPlaced;
use crate::waiting::eventually;

impl Sandbox<Postgres> {
    /// Creates and migrates a database, given the server's URLs for the administrator and for the application.
    ///
    /// Use it on a test's own server, and to test migrations. [`TestDatabase::fresh`] copies a template instead.
    pub async fn on_server(admin: &str, app: &str, connections: u32) -> Self {
        let app: PgConnectOptions = app.parse().expect("invalid application URL");
        let name = unique("t");
        let create = format!("CREATE DATABASE {name} OWNER {}", app.get_username());
        administer(admin, &create).await;
        let sandbox = Self::with_ledger(app.database(&name), connections).await;
        inbox_runtime::migrate(&sandbox.pool)
            .await
            .expect("migrations");
        sandbox
    }

    /// Creates the tables in a [`citus::empty_database`], and distributes the ledger and the accounts.
    pub async fn on_citus(database: PgConnectOptions, layout: Layout, connections: u32) -> Self {
        const DISTRIBUTE: &str = "
            ALTER TABLE ledger DROP CONSTRAINT ledger_pkey, ADD PRIMARY KEY (id, account);
            ALTER TABLE accounts ALTER id TYPE TEXT;
            SELECT create_distributed_table('ledger', 'account'), create_distributed_table('accounts', 'id')";
        let sandbox = Self::with_ledger(database, connections).await;
        Postgres::run(&sandbox.pool, DISTRIBUTE).await;
        inbox_runtime::schema::migrate_tables(&sandbox.pool, &layout.tables())
            .await
            .expect("migrations");
        sandbox
    }

    async fn from_template(connections: u32) -> Self {
        let admin = environment("POSTGRES_ADMIN_URL");
        let app: PgConnectOptions = environment("POSTGRES_URL")
            .parse()
            .expect("invalid POSTGRES_URL");
        let name = template::copy(&admin, &app).await;
        let mut sandbox = Self::connect(app.database(&name), connections).await;
        sandbox.cleanup = Cleanup::new(move || template::drop_database(&admin, &name));
        // Idempotency keys and outgoing ids must differ between installations.
        let own_namespace = "UPDATE inbox_namespace SET namespace = gen_random_uuid()::text";
        sandbox.run(own_namespace).await;
        sandbox
    }

    async fn with_ledger(options: PgConnectOptions, connections: u32) -> Self {
        let sandbox = Self::connect(options, connections).await;
        sandbox.run(&ledger_sql()).await;
        sandbox
    }

    async fn connect(options: PgConnectOptions, connections: u32) -> Self {
        let url = options.to_url_lossy().to_string();
        let pool = PgPoolOptions::new()
            .max_connections(connections)
            .acquire_timeout(Duration::from_secs(5))
            .connect_with(options)
            .await
            .expect("no connection to the test database");
        Self {
            pool,
            url,
            broker: MemoryBroker::new(),
            cleanup: Cleanup::default(),
        }
    }

    /// Changes a setting for all new sessions of this database, and replaces the pool.
    pub async fn set(&mut self, setting: &str, value: &str) {
        let options = PgConnectOptions::clone(&self.pool.connect_options());
        let name = options.get_database().expect("a database of its own");
        let alter = format!("ALTER DATABASE {name} SET {setting} = '{value}'");
        administer_each_node(&alter).await;
        let replaced = self.pool.options().clone().connect_lazy_with(options);
        std::mem::replace(&mut self.pool, replaced).close().await;
    }

    /// Creates a role without privileges, which the sandbox's user can switch to with `SET ROLE`.
    pub async fn role(&self) -> String {
        let role = unique("role");
        let user = self.pool.connect_options().get_username().to_owned();
        // Citus connects to its workers as the current role.
        let create = format!("CREATE ROLE {role} LOGIN; GRANT {role} TO {user}");
        administer_each_node(&create).await;
        role
    }
}

async fn administer_each_node(sql: &str) {
    let nodes = match Layout::from_environment() {
        Some(_) => citus::admin_urls(),
        None => vec![environment("POSTGRES_ADMIN_URL")],
    };
    for node in nodes {
        administer(&node, sql).await;
    }
}

/// Lists leftover session state: the previous statement's lock, the inbox's prepared statements, and settings.
const LEFT_OPEN: &str = "
    SELECT 'an open transaction' FROM pg_locks
        WHERE pid = pg_backend_pid() AND relation = 'accounts'::regclass AND mode = 'RowExclusiveLock'
    UNION ALL SELECT name FROM pg_prepared_statements WHERE name LIKE 'inbox%'
    UNION ALL SELECT concat(name, ' = ', setting) FROM pg_settings
        WHERE source = 'session' AND setting IS DISTINCT FROM reset_val";

#[async_trait]
impl TestDatabase for Postgres {
    fn in_seconds(seconds: i64) -> String {
        format!("now() + interval '{seconds} seconds'")
    }

    async fn fresh(connections: u32) -> Sandbox<Self> {
        if let Some(layout) = Layout::from_environment() {
            let sandbox =
                Sandbox::on_citus(citus::empty_database().await, layout, connections).await;
            if layout == Layout::Colocated {
                // For the tests that insert claims by hand. Citus would refuse to send this to its workers.
                let default = "SET LOCAL citus.enable_ddl_propagation = off;
                    ALTER TABLE inbox_processed_messages ALTER tenant SET DEFAULT '';
                    ALTER TABLE inbox_partitioned_claims ALTER tenant SET DEFAULT ''";
                Self::run(&sandbox.pool, default).await;
            }
            return sandbox;
        }
        Sandbox::from_template(connections).await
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
        let sessions = match Layout::from_environment() {
            Some(_) => "citus_stat_activity",
            None => "pg_stat_activity",
        };
        let waiting = format!(
            "SELECT count(*) FROM {sessions} WHERE datname = current_database() AND wait_event_type = 'Lock'"
        );
        eventually("a session waits for another", || async {
            Self::number(pool, &waiting).await > 0
        })
        .await;
    }

    async fn number(pool: &Pool<Self>, sql: &str) -> i64 {
        let sql = format!("SELECT COALESCE(({sql}), 0)::bigint");
        pool.fetch_one(sqlx::raw_sql(AssertSqlSafe(sql.as_str())))
            .await
            .and_then(|row| row.try_get(0))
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
        let mut all = Vec::new();
        for _ in 0..pool.size() {
            let mut conn = pool.acquire().await.expect("a connection");
            // Autocommits if no transaction is open, and fails in a read-only session.
            conn.execute("UPDATE accounts SET balance = balance")
                .await
                .expect("a connection that can write");
            let left: Vec<String> = sqlx::query_scalar(LEFT_OPEN)
                .fetch_all(&mut *conn)
                .await
                .expect("failed to query the session's state");
            assert_eq!(left, [""; 0], "left on a pooled connection");
            all.push(conn);
        }
        drop(all);
        let open = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
                    AND state LIKE 'idle in transaction%'";
        eventually("no transaction open on the server", || async {
            Self::number(pool, open).await == 0
        })
        .await;
    }
}
