//! Finds and deletes the messages that were kept for a subscription.

use crate::db::database::Storing;
use crate::db::driver::query::{all_rows, one_by_one};
use crate::db::tables::stored::StoredRows;
use crate::db::tables::stored::kept::KEPT;
use crate::db::values::status::MessageStatus::{Pending, Waiting};

/// The kept messages of one consumer, source and type that no process has tried.
pub(crate) struct KeptRows {
    pub(crate) source: String,
    pub(crate) message_type: Option<String>,
    pub(crate) has_id: bool,
    pub(crate) count: u64,
}

fn is_kept<Db: Storing>(consumer: &str) -> String {
    format!(
        "consumer_name = {} AND status IN ({Pending}, {Waiting}) AND last_error = '{KEPT}' AND lost_leases = 0 \
         AND (is_retry = 0 OR message_id IS NULL)",
        Db::text_literal(consumer)
    )
}

impl<Db: Storing> StoredRows<'_, Db> {
    pub(crate) async fn kept(&mut self, consumer: &str) -> sqlx::Result<Vec<KeptRows>> {
        let select = format!(
            "SELECT source, message_type, count(*), CASE WHEN message_id IS NULL THEN 0 ELSE 1 END AS has_id FROM {} \
             WHERE {} GROUP BY source, message_type, has_id",
            self.table,
            is_kept::<Db>(consumer),
        );
        let mut all = Vec::new();
        for row in all_rows::<Db>(self.conn, select).await? {
            all.push(KeptRows {
                source: row.text(0)?,
                message_type: row.optional_text(1)?,
                count: row.integer(2)?,
                has_id: row.flag(3)?,
            });
        }
        Ok(all)
    }

    /// Deletes up to `limit` of these rows above the id `after`, and advances their keys. Returns how many it has
    /// deleted and the last id that it has looked at, or `None` if none was left.
    pub(crate) async fn delete_kept(
        &mut self,
        consumer: &str,
        rows: &KeptRows,
        after: i64,
        limit: usize,
    ) -> sqlx::Result<Option<(u64, i64)>> {
        let (table, is_kept) = (self.table, is_kept::<Db>(consumer));
        let has_type = match &rows.message_type {
            Some(name) => format!("= {}", Db::text_literal(name)),
            None => "IS NULL".to_owned(),
        };
        let has_id = if rows.has_id {
            "IS NOT NULL"
        } else {
            "IS NULL"
        };
        let select = format!(
            "SELECT id, ordering_key FROM {table} WHERE id > {after} AND {is_kept} AND source = {} \
             AND message_type {has_type} AND message_id {has_id} ORDER BY id LIMIT {limit}",
            Db::text_literal(&rows.source),
        );
        let (mut deletes, mut keys, mut last) = (Vec::new(), Vec::new(), None);
        for row in all_rows::<Db>(self.conn, select).await? {
            let id: i64 = row.integer(0)?;
            // A process may lease the row meanwhile.
            deletes.push(format!("DELETE FROM {table} WHERE id = {id} AND {is_kept}"));
            keys.extend(row.optional_text(1)?);
            last = Some(id);
        }
        let Some(last) = last else { return Ok(None) };
        self.lock_order(consumer).await?;
        let deleted = one_by_one::<Db>(self.conn, deletes).await?;
        let keys = Vec::from_iter(keys.iter().map(String::as_str));
        self.reorder(consumer, &keys).await?;
        Ok(Some((deleted as u64, last)))
    }
}
