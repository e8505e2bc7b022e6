//! The row that holds the namespace of an installation.

use std::hash::{BuildHasher as _, RandomState};

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Query;

pub(crate) async fn read_namespace<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<Option<String>> {
    let table = &Db::table_names(statements).namespace;
    let select = Query::<Db>::new(format!("SELECT namespace FROM {table} WHERE id = 1"));
    let row = select.uncached().optional(conn).await?;
    row.map(|row| row.text(0)).transpose()
}

/// Inserts a random namespace. Fails if there already is one.
pub(crate) async fn create_namespace<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<()> {
    let table = &Db::table_names(statements).namespace;
    // `fastrand` can start from the same seed in different processes, but `RandomState` is seeded by the system.
    let [high, low] = [0_u8, 1].map(|half| RandomState::new().hash_one(half));
    let insert = Query::<Db>::new(format!(
        "INSERT INTO {table} (id, namespace) VALUES (1, '{high:016x}{low:016x}')"
    ));
    insert.uncached().execute(conn).await.map(drop)
}
