//! Leases waiting messages on MariaDB and MySQL: an UPDATE returns no rows, so they are read by their token.

use sqlx::{MySql, MySqlConnection};

use super::dialect::Statements;
use crate::db::driver::Query;
use crate::db::stored::{LeaseTerms, LeasedMessage, Leasing, MessageStore};

impl MessageStore for MySql {
    async fn lease(
        conn: &mut MySqlConnection,
        statements: &Statements,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let messages = &statements.tables.messages;
        let leasing = Leasing::new::<Self>(messages, terms);
        let mut leased = Vec::new();
        for (ids, is_taken_over) in [(&leasing.expired, true), (&leasing.due, false)] {
            let token = Leasing::new_token();
            // No transaction: one that is dropped while it begins would stay open in the pool.
            let update = format!(
                "UPDATE {messages} AS waiting JOIN ({ids} FOR UPDATE SKIP LOCKED) AS chosen \
                 ON chosen.id = waiting.id SET {}",
                leasing.set_leased
            );
            let update = leasing.query::<Self>(update, &token, leased.len());
            if update.execute(conn).await? == 0 {
                continue;
            }
            let select = Query::<Self>::new(format!(
                "SELECT {} FROM {messages} WHERE status = 'processing' AND claim_token = $1 ORDER BY id",
                leasing.columns
            ));
            for row in select.text(&*token).all(conn).await? {
                leased.push(Leasing::read(&row, is_taken_over)?);
            }
        }
        Ok(leased)
    }
}
