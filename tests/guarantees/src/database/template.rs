//! Copies a migrated PostgreSQL database for each test, which costs the server a third of a migration.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use inbox_runtime::schema::{Tables, migration_sql};
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres};

use super::sandbox::LEDGER;
use crate::environment::unique;

/// How long a test waits for the drop of its database. The server finishes a slower one alone.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates a database with a ledger and the inbox's tables, and returns its name. It has the template's namespace.
pub(super) async fn copy(admin: &str, app: &PgConnectOptions) -> String {
    let conn = &mut connect(admin).await;
    let (name, template) = (unique("t"), template(conn, app).await);
    // Until version 14, copying the files was the only strategy.
    let strategy = match conn.server_version_num() {
        Some(15_00_00..) => "STRATEGY FILE_COPY",
        _ => "",
    };
    let owner = app.get_username();
    let create = format!("CREATE DATABASE {name} OWNER {owner} TEMPLATE {template} {strategy}");
    run(conn, &create).await;
    name
}

/// Drops a database, and ends its sessions. This blocks, so that a destructor can call it.
pub(super) fn drop_database(admin: &str, name: &str) {
    let dropping = async {
        let mut conn = PgConnection::connect(admin).await?;
        let sql = format!("DROP DATABASE {name} WITH (FORCE)");
        conn.execute(AssertSqlSafe(sql)).await
    };
    // The test's runtime cannot block on a future, and its clock may be paused.
    let on_own_runtime = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().expect("a runtime");
        // This fails if the test has left a prepared transaction. The database then ends with its server.
        let _ = runtime.block_on(async { tokio::time::timeout(DROP_TIMEOUT, dropping).await });
    };
    std::thread::scope(|scope| drop(scope.spawn(on_own_runtime)));
}

/// Returns the name of the template, and creates it if this test is the first to need it.
async fn template(conn: &mut PgConnection, app: &PgConnectOptions) -> String {
    // The name depends on the SQL, because a server may be kept running while the migration is edited.
    let (mut hasher, owner) = (DefaultHasher::new(), app.get_username());
    let migrations = migration_sql::<Postgres>(&Tables::default()).expect("valid names");
    (migrations, ledger_sql(), owner).hash(&mut hasher);
    let name = format!("template_{:x}", hasher.finish());
    if exists(conn, &name).await {
        return name;
    }
    run(conn, "SELECT pg_advisory_lock(hashtext('template'))").await;
    if !exists(conn, &name).await {
        // It gets its name last, so that a test that is killed here leaves no incomplete template.
        let draft = unique("draft");
        run(conn, &format!("CREATE DATABASE {draft} OWNER {owner}")).await;
        let pool = sqlx::PgPool::connect_lazy_with(app.clone().database(&draft));
        let ledger = pool.execute(AssertSqlSafe(ledger_sql())).await;
        ledger.expect("the ledger");
        inbox_runtime::migrate(&pool).await.expect("migrations");
        pool.close().await;
        // A database with a session can be neither renamed nor copied.
        let seal = format!(
            "ALTER DATABASE {draft} ALLOW_CONNECTIONS false; ALTER DATABASE {draft} RENAME TO {name}"
        );
        run(conn, &seal).await;
    }
    run(conn, "SELECT pg_advisory_unlock_all()").await;
    name
}

async fn exists(conn: &mut PgConnection, name: &str) -> bool {
    let find = format!("SELECT FROM pg_database WHERE datname = '{name}'");
    let found = conn.fetch_optional(AssertSqlSafe(find)).await;
    found.expect("no list of databases").is_some()
}

pub(super) fn ledger_sql() -> String {
    let ledger = "CREATE TABLE ledger (id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, \
                  account TEXT NOT NULL, amount BIGINT NOT NULL, msg_id TEXT NOT NULL);";
    format!("{ledger}{LEDGER}")
}

/// Runs SQL on a new connection to the administrator's URL.
pub(super) async fn administer(admin: &str, sql: &str) {
    run(&mut connect(admin).await, sql).await;
}

async fn connect(admin: &str) -> PgConnection {
    let conn = PgConnection::connect(admin).await;
    conn.expect("PostgreSQL did not respond")
}

async fn run(conn: &mut PgConnection, sql: &str) {
    let result = conn.execute(sqlx::raw_sql(AssertSqlSafe(sql))).await;
    result.unwrap_or_else(|error| panic!("{sql}: {error}"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{TestDatabase as _, eventually};

    #[tokio::test]
    async fn each_copy_has_its_own_namespace_and_is_dropped_with_its_sandbox() {
        let (one, other) = (Postgres::fresh(1).await, Postgres::fresh(1).await);
        let namespace = "SELECT namespace FROM inbox_namespace";
        assert_ne!(one.texts(namespace).await, other.texts(namespace).await);

        let name = &one.texts("SELECT current_database()::text").await[0];
        let database = format!("pg_database WHERE datname = '{name}'");
        assert_eq!(other.count(&database).await, 1);
        drop(one);
        eventually("the drop", || async { other.count(&database).await == 0 }).await;
    }
}
