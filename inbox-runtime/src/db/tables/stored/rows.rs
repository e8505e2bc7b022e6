//! The messages table on one connection, and helpers for its statements.

use crate::db::driver::dialect::{Dialect, has_id};
use crate::db::driver::query::{all_rows, changed};
use crate::db::driver::rows::rows;

rows! {
    /// The messages table. Methods run in the open transaction unless they say otherwise.
    StoredRows, messages
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Returns the ids of the matching rows. `selection` is all the SQL that follows WHERE.
    pub(in crate::db) async fn ids(&mut self, selection: &str) -> sqlx::Result<Vec<i64>> {
        let select = format!("SELECT id FROM {} WHERE {selection}", self.table);
        let rows = all_rows::<Db>(self.conn, select).await?;
        rows.iter().map(|row| row.integer(0)).collect()
    }

    /// Applies `changes` to the rows that meet `condition`, and returns their number.
    pub(in crate::db) async fn update(
        &mut self,
        changes: &str,
        condition: &str,
    ) -> sqlx::Result<usize> {
        let update = format!("UPDATE {} SET {changes} WHERE {condition}", self.table);
        changed::<Db>(self.conn, update).await
    }

    /// Narrows a condition to the rows that no other session has locked, so that one row never delays the rest.
    pub(super) async fn unlocked(&mut self, condition: &str) -> sqlx::Result<String> {
        let selection = format!("{condition} {}", Db::SKIP_LOCKED);
        Ok(if Db::UPDATES_FROM_ITSELF {
            format!("id IN (SELECT id FROM {} WHERE {selection})", self.table)
        } else {
            has_id(self.ids(&selection).await?)
        })
    }

    /// Like [`update`](Self::update), for the rows that are [`unlocked`](Self::unlocked).
    pub(in crate::db) async fn update_unlocked(
        &mut self,
        changes: &str,
        condition: &str,
    ) -> sqlx::Result<usize> {
        let unlocked = self.unlocked(condition).await?;
        self.update(changes, &unlocked).await
    }
}
