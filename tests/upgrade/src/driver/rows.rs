//! Reads the business rows, and the inbox's tables by the names that the guide declares stable.

use sqlx::AssertSqlSafe;

use crate::Result;
use crate::database::{Database, with_pool};
use crate::message::{Message, Version};

/// The kinds of rows that each version must finish for the other, and the conditions that select them.
pub(super) const KINDS: [(&str, Rows); 9] = [
    ("parked", Rows::Due("inline")),
    ("parked, with order_by", Rows::Due("inline_ordered")),
    ("stored", Rows::Due("stored")),
    ("first of an ordering key", Rows::Due("stored_ordered")),
    ("queued behind it", Rows::Ordered("waiting")),
    ("blocking its key", Rows::Ordered("stopped")),
    ("dead letters", Rows::DeadLetters),
    ("unfinished steps", Rows::Steps),
    ("outbox", Rows::Outbox),
];

#[derive(Clone, Copy)]
pub(super) enum Rows {
    /// A consumer's rows that run or wait for their next attempt.
    Due(&'static str),
    /// The rows of the stored consumer with ordering keys that have a status.
    Ordered(&'static str),
    DeadLetters,
    Steps,
    Outbox,
}

impl Rows {
    fn query(self) -> String {
        let messages = "SELECT payload FROM inbox_messages WHERE consumer_name =";
        match self {
            Self::Due(name) => {
                format!("{messages} '{name}' AND status IN ('pending', 'processing')")
            }
            Self::Ordered(status) => format!("{messages} 'stored_ordered' AND status = '{status}'"),
            Self::DeadLetters => {
                "SELECT payload FROM inbox_dead_letters WHERE status = 'open'".into()
            }
            Self::Steps => "SELECT result FROM inbox_steps WHERE result IS NOT NULL".into(),
            Self::Outbox => "SELECT payload FROM inbox_outbox WHERE status <> 'sent'".into(),
        }
    }
}

/// These name the finished statuses, so that a status that is new counts as unfinished.
const UNFINISHED: [&str; 4] = [
    "inbox_messages WHERE status <> 'done'",
    "inbox_dead_letters WHERE status <> 'replayed'",
    "inbox_outbox WHERE status <> 'sent'",
    "inbox_steps WHERE result IS NULL",
];

/// A business row.
pub(super) struct Effect {
    pub(super) number: u32,
    pub(super) consumer: String,
    pub(super) version: Version,
}

impl Database {
    /// Creates the business table. It has no unique key that could hide a second effect.
    pub(super) async fn create_effects(&self) -> Result {
        let id = match self {
            Self::Postgres(_) | Self::MySql(_) => "SERIAL",
            Self::Sqlite(_) => "INTEGER",
        };
        let columns = "number BIGINT, consumer VARCHAR(20), version VARCHAR(3)";
        let sql = format!("CREATE TABLE effects (id {id} PRIMARY KEY, {columns})");
        let sql = AssertSqlSafe(sql);
        with_pool!(self, |pool| _ = sqlx::raw_sql(sql).execute(pool).await?);
        Ok(())
    }

    /// Returns the business rows in the order of writing.
    pub(super) async fn effects(&self) -> Result<Vec<Effect>> {
        let sql = "SELECT number, consumer, version FROM effects ORDER BY id";
        let rows: Vec<(i64, String, String)> =
            with_pool!(self, |pool| sqlx::query_as(sql).fetch_all(pool).await?);
        let effects = rows.into_iter().map(|(number, consumer, version)| {
            Ok(Effect {
                number: number.try_into()?,
                consumer,
                version: version.parse()?,
            })
        });
        effects.collect()
    }

    /// Returns the messages among `rows` that only `version` can finish.
    pub(super) async fn held_for(&self, version: Version, rows: Rows) -> Result<Vec<Message>> {
        let sql = AssertSqlSafe(rows.query());
        let bodies: Vec<Vec<u8>> =
            with_pool!(self, |pool| sqlx::query_scalar(sql).fetch_all(pool).await?);
        let mut messages = Vec::new();
        for body in bodies {
            messages.push(match rows {
                Rows::Steps => serde_json::from_slice::<(Message, u64)>(&body)?.0,
                _ => serde_json::from_slice(&body)?,
            });
        }
        messages.retain(|message| message.hold.is_some_and(|hold| hold.until == version));
        Ok(messages)
    }

    /// Describes the unfinished rows of each table that has some.
    pub(super) async fn unfinished(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for rows in UNFINISHED {
            let sql = AssertSqlSafe(format!("SELECT count(*) FROM {rows}"));
            let count: i64 =
                with_pool!(self, |pool| sqlx::query_scalar(sql).fetch_one(pool).await?);
            if count > 0 {
                found.push(format!("{count} rows in {rows}"));
            }
        }
        Ok(found)
    }
}
