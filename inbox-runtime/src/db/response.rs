//! The answer to a client is a column of its claim, so the two are committed and purged together.

use inbox_core::Response;

use super::claim::{BY_KEY, ClaimKey};
use super::dialect::Dialect;

/// Writes the answer of a transaction, if it has one.
#[cfg(any(feature = "mysql", feature = "sqlite"))]
pub(super) async fn store<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    done: &super::commit::CommitRequest<'_>,
) -> sqlx::Result<()> {
    let (Some(response), [key]) = (done.response.map(Response::to_stored), done.keys) else {
        return Ok(());
    };
    let processed = &Db::table_names(statements).processed;
    let update = key.query::<Db>(format!(
        "UPDATE {processed} SET response = $3 WHERE {BY_KEY}"
    ));
    update.bytes(&response).execute(conn).await.map(drop)
}

/// The answer of a claim, which must exist.
pub(crate) async fn load<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<Option<Response>> {
    let processed = &Db::table_names(statements).processed;
    let select = key.query::<Db>(format!("SELECT response FROM {processed} WHERE {BY_KEY}"));
    // Planned each time, because the table grows from nothing.
    let stored = select.uncached().one(conn).await?.optional_bytes(0)?;
    Ok(stored.and_then(|stored| Response::from_stored(&stored)))
}
