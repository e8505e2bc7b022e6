//! Test databases on the Citus cluster of `tests/services`.
//!
//! With `INBOX_TEST_CITUS=coordinator` or `colocated`, every PostgreSQL sandbox is on that cluster, in that layout.

use std::fmt;

use futures_util::future::join_all;
use inbox_runtime::schema::Tables;
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

use crate::environment::{environment, unique};

/// The location of the claims. The ledger is distributed by account in both layouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// The claims are in plain tables on the coordinator.
    Coordinator,
    /// The claims are distributed by tenant, next to the ledger.
    Colocated,
}

impl Layout {
    /// Both layouts.
    pub const ALL: [Self; 2] = [Self::Coordinator, Self::Colocated];

    /// Returns the layout that `INBOX_TEST_CITUS` names, or `None` if the tests run on plain PostgreSQL.
    #[must_use]
    pub fn from_environment() -> Option<Self> {
        let name = std::env::var("INBOX_TEST_CITUS").ok()?;
        let layout = Self::ALL.into_iter().find(|it| it.to_string() == name);
        Some(layout.expect("INBOX_TEST_CITUS must be `coordinator` or `colocated`"))
    }

    /// Returns the tables to migrate.
    #[must_use]
    pub fn tables(self) -> Tables {
        match self {
            Self::Coordinator => Tables::default(),
            Self::Colocated => Tables::default().colocate_with("ledger"),
        }
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Coordinator => "coordinator",
            Self::Colocated => "colocated",
        })
    }
}

/// Returns the administrator's URL for each node, starting with the coordinator.
#[must_use]
pub fn admin_urls() -> Vec<String> {
    let urls = environment("CITUS_ADMIN_URLS");
    urls.split(' ').map(str::to_owned).collect()
}

/// Creates an empty database on all nodes, and returns the application's options for the coordinator.
///
/// To connect as a superuser, change the user name to `postgres`.
pub async fn empty_database() -> PgConnectOptions {
    let name = unique("t");
    join_all(admin_urls().iter().map(|node| create(node, &name))).await;
    let options: PgConnectOptions = environment("CITUS_URL").parse().expect("invalid CITUS_URL");
    options.database(&name)
}

async fn create(node: &str, name: &str) {
    // Each database keeps a maintenance daemon busy, so drop those whose process has exited.
    const ABANDONED: &str = r"
        SELECT format('DROP DATABASE %I (FORCE)', datname) FROM pg_database
        WHERE CASE WHEN datname ~ '^t_\d+_' AND pg_stat_file('/proc/' || split_part(datname, '_', 2), true) IS NULL
            THEN pg_try_advisory_lock(oid::bigint) END";
    let conn = PgConnection::connect(node).await;
    let mut conn = conn.expect("a Citus node did not respond");
    let drops = sqlx::query_scalar::<_, String>(ABANDONED).fetch_all(&mut conn);
    for sql in drops.await.expect("no list of databases") {
        // This fails while the database has a prepared transaction. A later test tries again.
        let _ = conn.execute(AssertSqlSafe(sql)).await;
    }
    // With the default strategy, a crash can rewind the copied sequences, and Citus would reuse its placement ids.
    let sql =
        format!("CREATE DATABASE {name} OWNER inbox TEMPLATE citus_template STRATEGY FILE_COPY");
    conn.execute(AssertSqlSafe(sql)).await.expect("no database");
}
