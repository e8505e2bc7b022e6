//! Dead-letters the messages whose claims may have been in a lost partition.
//!
//! The watermark does not stop a row or a dead letter, because the purge keeps their claims. A loss does not.

use super::batch::MAX_ROWS;
use super::cancel::LOCKED_COLUMNS;
use crate::db::database::Storing;
use crate::db::driver::dialect::{has_id, list, time_literal};
use crate::db::driver::query::Query;
use crate::db::tables::stored::lease::released;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::dead_letter::DeadLetterReason::{
    self, Collision, EscapedWrites, HandlerCommitted, Late,
};
use crate::db::values::letter_status::IS_OPEN_LETTER;
use crate::db::values::periods::Periods;
use crate::db::values::status::IS_OPEN;
use crate::db::values::status::MessageStatus::Processing;

const LOST: &str = "the message may be a duplicate whose claim was in a lost partition; check the data, then discard \
    it or force a replay";

impl<Db: Storing> StoredRows<'_, Db> {
    /// Marks the open dead letters of these periods as late, and dead-letters a batch of their unfinished rows. Returns
    /// `false` if none was left. Reruns are left alone, because they are meant to run a second time.
    pub(crate) async fn make_late(
        &mut self,
        consumer: &str,
        periods: &Periods,
    ) -> sqlx::Result<bool> {
        let is_inside = Vec::from_iter(periods.iter().map(|period| {
            let [start, end] = [period.start, period.end].map(time_literal::<Db>);
            format!("created_at >= {start} AND created_at < {end}")
        }));
        let is_affected = format!(
            "consumer_name = $1 AND rerun IS NULL AND ({})",
            is_inside.join(" OR ")
        );
        // These need force already, and so does a reason from a later version, which must not be overwritten.
        let kept = [Late, Collision, HandlerCommitted, EscapedWrites];
        let reasons = DeadLetterReason::ALL.iter().filter(|it| !kept.contains(it));
        let reasons = list(reasons, |reason| format!("'{reason}'"));
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET reason = '{Late}' WHERE {is_affected} AND {IS_OPEN_LETTER} AND reason IN ({reasons})",
            self.tables.dead_letters,
        ));
        update.id(consumer).uncached().execute(self.conn).await?;

        self.lock_order(consumer).await?;
        let select = Query::<Db>::new(format!(
            "SELECT {LOCKED_COLUMNS} FROM {} WHERE {is_affected} AND {IS_OPEN} \
             ORDER BY id LIMIT {MAX_ROWS} {}",
            self.table,
            Db::FOR_UPDATE,
        ));
        let rows = select.id(consumer).uncached().all(self.conn).await?;
        let ids = rows
            .iter()
            .map(|row| row.integer("id"))
            .collect::<sqlx::Result<Vec<_>>>()?;
        // Workers keep retrying these rows. Below the watermark, they check their lease before the handler runs.
        self.update(
            &released(),
            &format!("{} AND status = {Processing}", has_id(ids)),
        )
        .await?;
        let written = self.write_locked(&rows, Late, LOST).await?;
        self.end_rows(consumer, &written).await?;
        Ok(!rows.is_empty())
    }
}
