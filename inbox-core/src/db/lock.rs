//! Locks by name, for what only one transaction may do at a time.

use super::dialect::Dialect;
use super::driver::Query;

/// Waits for a lock that ends with the transaction. An upsert locks its row even if it changes nothing.
pub(super) async fn lock<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    name: &str,
) -> sqlx::Result<()> {
    let locks = &Db::table_names(statements).locks;
    let or_lock = Db::on_conflict(locks, "name", &[("name", "excluded.name")], "FALSE");
    let upsert = Query::<Db>::new(format!("INSERT INTO {locks} (name) VALUES ($1) {or_lock}"));
    upsert.id(name).execute(conn).await.map(drop)
}
