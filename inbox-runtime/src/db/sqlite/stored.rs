//! Stored messages on SQLite, which uses only the shared SQL.

use sqlx::{Sqlite, SqliteConnection};

use super::dialect::Statements;
use super::session::State;
use crate::db::stored::lease::{Leasing, lease_rowwise};
use crate::db::stored::notify::Notifying;
use crate::db::stored::order::Advancing;
use crate::db::stored::receipt::{Storing, insert_rowwise};
use crate::db::stored::{LeaseTerms, LeasedMessage, NewMessage, StoredRows};

impl Storing for Sqlite {
    async fn insert(rows: &mut StoredRows<'_, Self>, new: &[NewMessage<'_>]) -> sqlx::Result<u64> {
        insert_rowwise::<Self>(rows.conn, &rows.statements.rowwise_sql, new).await
    }
}

impl Leasing for Sqlite {
    async fn lease(
        conn: &mut SqliteConnection,
        statements: &Statements,
        state: &mut State,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        lease_rowwise::<Self>(conn, statements, &statements.rowwise_sql, state, terms).await
    }
}

impl Advancing for Sqlite {}
impl Notifying for Sqlite {}
