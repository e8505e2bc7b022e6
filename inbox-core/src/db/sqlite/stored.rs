//! Leases waiting messages on SQLite.

use sqlx::{Sqlite, SqliteConnection};

use super::dialect::Statements;
use crate::db::stored::{LeaseTerms, LeasedMessage, Leasing, MessageStore};

impl MessageStore for Sqlite {
    async fn lease(
        conn: &mut SqliteConnection,
        statements: &Statements,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let messages = &statements.tables.messages;
        let leasing = Leasing::new::<Self>(messages, terms);
        let token = Leasing::new_token();
        let mut leased = Vec::new();
        for (ids, is_taken_over) in [(&leasing.expired, true), (&leasing.due, false)] {
            // Reads first, so that a poll that finds nothing does not hold up the one writer.
            let any = leasing.query::<Self>(format!("SELECT EXISTS ({ids})"), &token, leased.len());
            if !any.one(conn).await?.flag(0)? {
                continue;
            }
            let update = format!(
                "UPDATE {messages} SET {} WHERE id IN ({ids}) RETURNING {}",
                leasing.set_leased, leasing.columns
            );
            let update = leasing.query::<Self>(update, &token, leased.len());
            for row in update.all(conn).await? {
                leased.push(Leasing::read(&row, is_taken_over)?);
            }
        }
        Ok(leased)
    }
}
