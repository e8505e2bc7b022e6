//! The table of stored messages on one connection, and what its statements share.

use crate::db::dialect::{Dialect, has_id};
use crate::db::driver::{all_rows, changed};

/// How many rows a statement takes that could find any number.
pub(super) const BATCH_SIZE: usize = 1000;

/// The table of stored messages. Methods run in the open transaction unless they say otherwise.
///
/// # Errors
///
/// Every method fails with what the database answers.
pub(crate) struct StoredRows<'c, Db: Dialect> {
    pub(in crate::db) conn: &'c mut Db::Connection,
    pub(in crate::db) statements: &'c Db::Statements,
    pub(in crate::db) table: &'c str,
}

impl<'c, Db: Dialect> StoredRows<'c, Db> {
    /// The table on this connection.
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let table = &Db::table_names(statements).messages;
        Self {
            conn,
            statements,
            table,
        }
    }

    /// The ids of the rows that `selection` finds, which is all that follows WHERE.
    pub(super) async fn ids(&mut self, selection: &str) -> sqlx::Result<Vec<i64>> {
        let select = format!("SELECT id FROM {} WHERE {selection}", self.table);
        let rows = all_rows::<Db>(self.conn, select).await?;
        rows.iter().map(|row| row.integer(0)).collect()
    }

    /// Makes `changes` to the rows that meet `condition`, and returns how many they are.
    pub(super) async fn update(&mut self, changes: &str, condition: &str) -> sqlx::Result<usize> {
        let update = format!("UPDATE {} SET {changes} WHERE {condition}", self.table);
        changed::<Db>(self.conn, update).await
    }

    /// Runs statements that each change one row, in one round trip. For a list of ids MariaDB scans a small table, and
    /// a DELETE or an UPDATE with a snapshot then waits for the rows of others.
    pub(super) async fn one_by_one(&mut self, statements: &[String]) -> sqlx::Result<usize> {
        if statements.is_empty() {
            return Ok(0);
        }
        changed::<Db>(self.conn, statements.join("; ")).await
    }

    /// Narrows a condition to the rows that nobody else has locked, so that one row never holds up the others.
    pub(super) async fn unlocked(&mut self, condition: &str) -> sqlx::Result<String> {
        let selection = format!("{condition} {}", Db::SKIP_LOCKED);
        Ok(if Db::UPDATES_FROM_ITSELF {
            format!("id IN (SELECT id FROM {} WHERE {selection})", self.table)
        } else {
            has_id(self.ids(&selection).await?)
        })
    }

    /// Like [`update`](Self::update), for the rows that are [`unlocked`](Self::unlocked).
    pub(super) async fn update_unlocked(
        &mut self,
        changes: &str,
        condition: &str,
    ) -> sqlx::Result<usize> {
        let unlocked = self.unlocked(condition).await?;
        self.update(changes, &unlocked).await
    }
}
