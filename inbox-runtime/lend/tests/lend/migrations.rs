//! A migration gives a driver neither wrong values nor lasting errors, although the inbox caches its statements.

use inbox_guarantees::{BuilderExt as _, TestDatabase as _, order};
use sqlx::{Connection as _, Postgres, Row as _};

use crate::support::{Work, connect, foreign, write};

/// Processes one message before the migration and two after it, on one session. Returns the ledger.
async fn migrate(work: Work, tables: &str, migration: &str) -> Vec<String> {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run(tables).await;
    let running = work.register(sandbox.inbox().concurrency(1)).start().await;
    sandbox.deliver(order("a")).await;
    sandbox.run(migration).await;
    sandbox.deliver(order("b")).await;
    sandbox.deliver(order("c")).await;
    sandbox.until_count(0, "inbox_messages").await;
    running.stop().await;
    sandbox.ledger().await
}

#[tokio::test]
async fn a_driver_that_retries_does_not_read_new_rows_with_old_columns() {
    let work = Work::lent(async |url, _| {
        let mut conn = connect(&url).await?;
        let select = || sqlx::query("SELECT * FROM products");
        let first_try = select().fetch_one(&mut *conn.begin().await?).await;
        let row = match first_try {
            Ok(row) => row,
            Err(_) => select().fetch_one(&mut conn).await.map_err(foreign)?,
        };
        write(&mut conn, row.get("price")).await
    });
    let tables = "CREATE TABLE products AS SELECT text '100' AS price, text '2' AS quantity";
    let migration = "ALTER TABLE products DROP price, ADD price text DEFAULT '100'";
    assert_eq!(migrate(work, tables, migration).await, ["100"; 3]);
}

#[tokio::test]
async fn a_driver_that_cannot_look_up_a_dropped_type_gets_the_new_one() {
    let work = Work::lent(async |url, _| {
        let mut conn = connect(&url).await?;
        // Like tokio-postgres, this looks the type up before it runs the statement.
        let statement =
            sqlx::Executor::prepare(&mut conn, sqlx::SqlStr::from_static("TABLE products"))
                .await
                .map_err(foreign)?;
        let kind = sqlx::Column::type_info(&sqlx::Statement::columns(&statement)[0]).oid();
        let name =
            sqlx::query_scalar("SELECT typname::text FROM pg_type WHERE oid = $1").bind(kind);
        let name: String = name.fetch_one(&mut conn).await.map_err(foreign)?;
        write(&mut conn, &name).await
    });
    let tables = "CREATE TYPE old AS ENUM ('a'); CREATE TABLE products (kind old)";
    let migration = "CREATE TYPE new AS ENUM ('a'); ALTER TABLE products ALTER kind TYPE new USING 'a'; DROP TYPE old";
    // The failure costs the second message its only attempt.
    assert_eq!(migrate(work, tables, migration).await, ["old", "new"]);
}
