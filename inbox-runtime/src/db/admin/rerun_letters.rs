//! Turns a replayed dead letter into a rerun, and restores a stored message whose rerun was discarded.

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Query;
use crate::db::tables::claim::{self, BY_KEY, ClaimKey, ExistingClaim};
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::content::Received;
use crate::db::values::status::MessageStatus::Done;

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Gives a dead letter and the row that it has just queued the name of their rerun.
    pub(crate) async fn set_rerun(
        &mut self,
        letter: i64,
        key: ClaimKey<'_>,
        name: &str,
    ) -> sqlx::Result<()> {
        let letters = &self.tables.dead_letters;
        let of_letter = format!("UPDATE {letters} SET rerun = $1 WHERE id = {letter}");
        let of_row = format!("UPDATE {} SET rerun = $3 WHERE {BY_KEY}", self.table);
        for update in [Query::<Db>::new(of_letter), key.query(of_row)] {
            update.text(name).uncached().execute(self.conn).await?;
        }
        Ok(())
    }

    /// Marks a locked, dead row as done if it holds a stored message that was processed. Returns whether it does.
    pub(super) async fn restore_done(&mut self, id: i64, key: ClaimKey<'_>) -> sqlx::Result<bool> {
        let select = Query::<Db>::new(format!(
            "SELECT payload, message_type FROM {} WHERE id = $1 AND rerun IS NOT NULL AND is_stored = 1",
            self.table
        ));
        let Some(row) = select.integer(id).optional(self.conn).await? else {
            return Ok(false);
        };
        // The forced replay of a collision has put another message into the row, and the claim cannot tell whether that
        // one has run.
        let tables = self.tables;
        let claim = claim::select::<Db>(self.conn, tables, key, "payload_hash, message_type");
        let message = Received::stored(row.payload(0)?, row.optional_text(1)?.as_deref());
        if let Some(claim) = claim.await?
            && ExistingClaim::read(&claim)?
                .difference(message.content())
                .is_some()
        {
            return Ok(false);
        }
        let done = format!("status = {Done}, done_at = {}", Db::CURRENT_TIME);
        self.update(&done, &format!("id = {id}"))
            .await
            .and(Ok(true))
    }
}
