//! Named locks, for work that only one transaction may do at a time.

use super::dialect::Dialect;
use super::query::Query;

/// Waits for a lock and holds it until the transaction ends.
pub(in crate::db) async fn lock<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    name: &str,
) -> sqlx::Result<()> {
    let upsert = Query::<Db>::new(locking::<Db>(statements, "$1"));
    upsert.id(name).execute(conn).await.map(drop)
}

/// Returns the locking statement. `name` is an SQL expression. An upsert locks its row even if it changes nothing.
pub(in crate::db) fn locking<Db: Dialect>(statements: &Db::Statements, name: &str) -> String {
    let locks = &Db::table_names(statements).locks;
    let or_lock = Db::on_conflict(locks, "name", &[("name", "excluded.name")], "FALSE");
    format!("INSERT INTO {locks} (name) VALUES ({name}) {or_lock}")
}
