//! Leases and removes waiting messages on PostgreSQL, many in one statement.

use sqlx::{PgConnection, Postgres};

use super::dialect::Statements;
use crate::db::driver::Query;
use crate::db::stored::{Lease, LeaseTerms, LeasedMessage, Leasing, MessageStore, autocommit};

impl MessageStore for Postgres {
    async fn lease(
        conn: &mut PgConnection,
        statements: &Statements,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let messages = &statements.tables.messages;
        let leasing = Leasing::new::<Self>(messages, terms);
        let update = format!(
            "WITH expired AS ({expired} FOR UPDATE SKIP LOCKED), \
                  due AS ({due} FOR UPDATE SKIP LOCKED), \
                  chosen (chosen_id, is_taken_over) AS \
                      (SELECT id, 1 FROM expired UNION ALL SELECT id, 0 FROM due LIMIT $2) \
             UPDATE {messages} AS waiting SET {set_leased} FROM chosen WHERE id = chosen_id \
             RETURNING {columns}, is_taken_over",
            expired = leasing.expired,
            due = leasing.due,
            set_leased = leasing.set_leased,
            columns = leasing.columns,
        );
        let token = Leasing::new_token();
        let rows = autocommit::<Self>(conn, statements, leasing.query(update, &token, 0)).await?;
        rows.iter()
            .map(|row| Leasing::read(row, row.flag(8)?))
            .collect()
    }

    async fn remove(
        conn: &mut PgConnection,
        statements: &Statements,
        leases: &[Lease],
    ) -> sqlx::Result<()> {
        let ids: Vec<_> = leases.iter().map(|lease| lease.row.to_string()).collect();
        let tokens: Vec<_> = leases.iter().map(|lease| &*lease.token).collect();
        let (ids, tokens) = (ids.join(","), tokens.join(","));
        let delete = Query::<Self>::new(format!(
            "DELETE FROM {} AS waiting \
             USING unnest(string_to_array($1, ',')::bigint[], string_to_array($2, ',')) AS done (id, token) \
             WHERE waiting.id = done.id AND claim_token = done.token",
            statements.tables.messages
        ));
        autocommit(conn, statements, delete.text(&*ids).text(&*tokens)).await?;
        Ok(())
    }
}
