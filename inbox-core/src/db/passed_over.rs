//! Messages that a consumer has passed over, kept in case it should have taken them.

use std::fmt;

use super::claim::storable;
use super::dialect::{Dialect, has_id, list};
use super::driver::{Query, Row, changed};
use crate::message::Envelope;

/// The columns that [`Passed::read`] expects.
const PASSED: &str = "consumer_name, kept_for, source, message_type";

/// Who has passed over what.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Passed {
    /// The consumer.
    pub consumer: String,
    /// Those of its subscriptions that may have been meant to take the message.
    pub kept_for: String,
    /// The source that delivered the message.
    pub source: String,
    /// Its type.
    pub message_type: Option<String>,
}

impl Passed {
    fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            consumer: row.text(0)?,
            kept_for: row.text(1)?,
            source: row.text(2)?,
            message_type: row.optional_text(3)?,
        })
    }
}

/// The table on one connection. Every method fails with what the database answers.
pub struct PassedOverRows<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    table: &'c str,
}

impl<'c, Db: Dialect> PassedOverRows<'c, Db> {
    /// The table on this connection.
    pub fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let table = &Db::table_names(statements).passed_over;
        Self { conn, table }
    }

    /// Keeps messages, in their order. Another delivery of one makes another row.
    pub async fn keep(&mut self, messages: &[(&Passed, &Envelope)]) -> sqlx::Result<()> {
        const BOUND: usize = 6;
        let values = |n| {
            format!(
                "({})",
                list(1..=BOUND, |column| format!("${}", n * BOUND + column))
            )
        };
        let mut insert = Query::<Db>::new(format!(
            "INSERT INTO {} ({PASSED}, headers, payload) VALUES {}",
            self.table,
            list(0..messages.len(), values)
        ));
        let texts = Vec::from_iter(messages.iter().map(|(passed, envelope)| {
            let message_type = passed
                .message_type
                .as_deref()
                .map(|name| storable(name.into()));
            (message_type, envelope.to_document())
        }));
        for ((passed, envelope), (message_type, headers)) in messages.iter().zip(&texts) {
            insert = insert
                .id(&*passed.consumer)
                .text(&*passed.kept_for)
                .text(&*passed.source)
                .text(message_type.as_deref())
                .text(headers.as_str())
                .bytes(&envelope.payload);
        }
        insert.uncached().execute(self.conn).await.map(drop)
    }

    /// How many rows there are of each kind. It reads them all: those who keep them limit their number.
    pub async fn counts(&mut self) -> sqlx::Result<Vec<(Passed, u64)>> {
        let select = Query::<Db>::new(format!(
            "SELECT {PASSED}, count(*) FROM {} GROUP BY {PASSED}",
            self.table
        ));
        let read = |row: &Row<Db>| Ok((Passed::read(row)?, row.integer(4)?));
        let rows = select.uncached().all(self.conn).await?;
        rows.iter().map(read).collect()
    }

    /// The next rows of a consumer behind the row `after`, each with its number.
    pub async fn list(
        &mut self,
        consumer: &str,
        after: i64,
        most: u32,
    ) -> sqlx::Result<Vec<(i64, Passed)>> {
        let select = Query::<Db>::new(format!(
            "SELECT {PASSED}, id FROM {} WHERE consumer_name = $1 AND id > {after} ORDER BY id LIMIT {most}",
            self.table
        ));
        let read = |row: &Row<Db>| Ok((row.integer(4)?, Passed::read(row)?));
        let rows = select.id(consumer).uncached().all(self.conn).await?;
        rows.iter().map(read).collect()
    }

    /// The message of a row; only its payload if somebody has changed the rest.
    pub async fn read(&mut self, row: i64) -> sqlx::Result<Option<Envelope>> {
        let select = format!("SELECT headers, payload FROM {} WHERE id = $1", self.table);
        let Some(row) = Query::<Db>::new(select)
            .integer(row)
            .optional(self.conn)
            .await?
        else {
            return Ok(None);
        };
        let payload = bytes::Bytes::from(row.bytes(1)?);
        let envelope = Envelope::from_document(&row.text(0)?, payload.clone());
        Ok(Some(envelope.unwrap_or_else(|_| Envelope::new(payload))))
    }

    /// Deletes rows, and returns whether any was there.
    pub async fn remove(&mut self, rows: &[i64]) -> sqlx::Result<bool> {
        let delete = format!(
            "DELETE FROM {} WHERE {}",
            self.table,
            has_id(rows.iter().copied())
        );
        Ok(changed::<Db>(self.conn, delete).await? > 0)
    }
}

impl<Db: Dialect> fmt::Debug for PassedOverRows<'_, Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PassedOverRows").field(&self.table).finish()
    }
}
