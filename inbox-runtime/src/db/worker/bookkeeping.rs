//! The writes that follow a handler, on databases that cannot send them together with COMMIT.

use super::commit::CommitRequest;
use crate::db::database::Storing;
use crate::db::tables::attempts::AttemptRows;
use crate::db::tables::stored::StoredRows;
use crate::db::values::status::MessageStatus;

/// Ends the leases and forgets earlier failures. Returns `false` if a lease was lost.
pub(in crate::db) async fn write<Db: Storing>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    done: &CommitRequest<'_>,
) -> sqlx::Result<bool> {
    let mut rows = StoredRows::<Db>::new(conn, statements);
    if !rows.end(done.leases, MessageStatus::Done).await? {
        return Ok(false);
    }
    for key in done.keys_with_failures() {
        AttemptRows::<Db>::new(conn, statements)
            .forget(*key)
            .await?;
    }
    Ok(true)
}
