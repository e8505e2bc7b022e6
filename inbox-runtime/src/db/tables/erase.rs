//! Erases the content of finished rows. The rows stay, because they identify duplicates and completed external calls.
//!
//! An erased message has `erased_at`. An erased step result is empty, which no real one is.
//!
//! A replay or rerun checks for the mark under the row's lock, or it could queue a message that was just emptied.

use std::collections::BTreeSet;

use super::filter::Filter;
use crate::db::driver::dialect::{Dialect, has_id, list, only_if};
use crate::db::driver::query::{Query, Row};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::microseconds;
use crate::db::values::letter_status::IS_CLOSED_LETTER;
use crate::db::values::status::IS_OVER;
use crate::db::values::status::OutboxStatus::Sent;

/// The condition that a stored message, dead letter or outbox row was not erased.
pub(in crate::db) const IS_NOT_ERASED: &str = "erased_at IS NULL";

/// The same for the tables with an ordering key, which format 1 did not erase.
const HAS_CONTENT_OR_KEY: &str = "(erased_at IS NULL OR ordering_key IS NOT NULL)";

/// A table that holds data from messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Erasable {
    DeadLetters,
    Messages,
    Outbox,
    Steps,
    Attempts,
}

/// Locates rows through their primary key.
#[derive(Debug)]
pub(crate) struct ErasableRow {
    /// The row id. Steps and attempts have none.
    pub(in crate::db) number: i64,
    message_id: String,
    /// Set for steps and attempts, because another consumer's message can have the same id as a local one.
    consumer: Option<String>,
}

impl ErasableRow {
    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            number: row.integer("id")?,
            message_id: row.optional_text("message_id")?.unwrap_or_default(),
            consumer: row.optional_text("consumer")?,
        })
    }
}

impl Erasable {
    /// The tables in the order of erasure, which starts with those that a message can run again from.
    pub(crate) const ALL: [Self; 5] = [
        Self::DeadLetters,
        Self::Messages,
        Self::Outbox,
        Self::Steps,
        Self::Attempts,
    ];

    /// Returns `true` if the rows are whole messages, which have a row id and may be unfinished.
    const fn has_messages(self) -> bool {
        matches!(self, Self::DeadLetters | Self::Messages | Self::Outbox)
    }

    /// Counts the matching rows that still have content.
    pub(crate) async fn count<Db: Dialect>(
        self,
        conn: &mut Db::Connection,
        statements: &Db::Statements,
        filter: &Filter,
    ) -> sqlx::Result<u64> {
        let select = self.select::<Db>(statements, filter, "count(*)", 1);
        select.one(conn).await?.integer(0)
    }

    /// Returns up to `limit` matching rows that still have content, whether or not they are finished.
    pub(crate) async fn rows<Db: Dialect>(
        self,
        conn: &mut Db::Connection,
        statements: &Db::Statements,
        filter: &Filter,
        limit: usize,
    ) -> sqlx::Result<Vec<ErasableRow>> {
        let (number, consumer) = if self.has_messages() {
            ("id", "NULL")
        } else {
            ("0", "consumer_name")
        };
        let select = self.select::<Db>(
            statements,
            filter,
            &format!("{number} AS id, message_id, {consumer} AS consumer"),
            limit,
        );
        select
            .all(conn)
            .await?
            .iter()
            .map(ErasableRow::read)
            .collect()
    }

    /// Erases those of `rows` that are finished, and returns their number.
    pub(crate) async fn erase<Db: Dialect>(
        self,
        conn: &mut Db::Connection,
        tables: &TableNames,
        rows: &[ErasableRow],
    ) -> sqlx::Result<u64> {
        let emptied = format!(
            "erased_at = {}, headers = '', payload = $1",
            Db::CURRENT_TIME
        );
        let (changes, is_finished) = match self {
            Self::DeadLetters => (
                &*format!("{emptied}, failure = '', cause = NULL"),
                IS_CLOSED_LETTER,
            ),
            // A row needs its key until that has advanced, which clears `claimed_at`.
            Self::Messages => (
                &*format!("{emptied}, last_error = NULL, ordering_key = NULL"),
                &*format!("{IS_OVER} AND claimed_at IS NULL"),
            ),
            Self::Outbox => (
                &*format!("{emptied}, failure = NULL, ordering_key = NULL"),
                &*format!("status = {Sent}"),
            ),
            Self::Steps => ("result = $1", "TRUE"),
            Self::Attempts => ("last_failure = ''", "TRUE"),
        };
        let mut ids = Vec::new();
        let mut key = if self.has_messages() {
            has_id(rows.iter().map(|row| row.number))
        } else {
            ids.extend(rows.iter().map(|row| row.message_id.as_str()));
            let parameters = list(0..ids.len(), |n| format!("${}", n + 2));
            format!("message_id IN ({parameters})")
        };
        let consumers = BTreeSet::from_iter(rows.iter().filter_map(|row| row.consumer.as_deref()));
        if !consumers.is_empty() {
            let parameters = list(0..consumers.len(), |n| format!("${}", ids.len() + n + 2));
            key += &format!(" AND consumer_name IN ({parameters})");
            ids.extend(consumers);
        }
        let (table, has_content) = self.table_and_content(tables);
        let rows = only_if(&key, &format!("{has_content} AND {is_finished}"));
        let update = format!("UPDATE {table} SET {changes} WHERE {rows}");
        let update = Query::<Db>::new(update).uncached().bytes(b"");
        ids.into_iter().fold(update, Query::id).execute(conn).await
    }

    /// Returns the table, and the condition that a row has something to erase.
    fn table_and_content(self, tables: &TableNames) -> (&str, &'static str) {
        match self {
            Self::DeadLetters => (&tables.dead_letters, IS_NOT_ERASED),
            Self::Messages => (&tables.messages, HAS_CONTENT_OR_KEY),
            Self::Outbox => (&tables.outbox, HAS_CONTENT_OR_KEY),
            Self::Steps => (&tables.steps, "length(result) > 0"),
            Self::Attempts => (&tables.attempts, "last_failure <> ''"),
        }
    }

    /// Selects the rows that have content, and had it at the filter's `as_of`.
    fn select<'f, Db: Dialect>(
        self,
        statements: &Db::Statements,
        filter: &'f Filter,
        columns: &str,
        limit: usize,
    ) -> Query<'f, Db> {
        let written_at = Db::epoch_microseconds(match self {
            Self::DeadLetters => "first_failed_at",
            Self::Messages => "stored_at",
            Self::Outbox => "sent_at",
            Self::Steps => "written_at",
            Self::Attempts => "last_failed_at",
        });
        let existed = (filter.as_of.map(microseconds))
            .map(|time| format!("AND COALESCE({written_at}, 0) <= {time}"))
            .unwrap_or_default();
        let tables = Db::table_names(statements);
        let (table, has_content) = self.table_and_content(tables);
        let of_outbox = outbox_tenants::<Db>();
        let tenant = match self {
            Self::DeadLetters => "tenant",
            Self::Outbox => &of_outbox,
            _ => Db::TENANT_OF_ID,
        };
        filter.query(tenant, |matches| {
            let rows = match self {
                Self::DeadLetters | Self::Messages => {
                    with_local_messages::<Db>(table, filter, matches)
                }
                Self::Steps | Self::Attempts => {
                    of_local_messages_too::<Db>(table, tables, filter, matches)
                }
                Self::Outbox => by_cause_or_own_id(tables, filter, matches),
            };
            format!("SELECT {columns} FROM {rows} AND {has_content} {existed} LIMIT {limit}")
        })
    }
}

/// Returns the SQL after FROM for the messages or dead letters that meet a filter's conditions, and for the local
/// messages that such messages have published. It ends with a WHERE clause.
pub(in crate::db) fn with_local_messages<Db: Dialect>(
    table: &str,
    filter: &Filter,
    matches: &str,
) -> String {
    format!(
        "{table} JOIN ( \
             SELECT id AS found_id FROM {table} WHERE TRUE{own} \
             UNION SELECT id FROM (SELECT id, message_id, {tenant} AS tenant FROM ( \
                 SELECT id, caused_by AS message_id FROM {table} WHERE caused_by IS NOT NULL) AS causes) AS published \
             WHERE TRUE{matches} \
         ) AS selected ON id = selected.found_id WHERE TRUE",
        own = filter.unless_by_cause(matches),
        tenant = Db::TENANT_OF_ID,
    )
}

/// Like [`with_local_messages`], for a table whose rows belong to a consumer's message.
fn of_local_messages_too<Db: Dialect>(
    table: &str,
    tables: &TableNames,
    filter: &Filter,
    matches: &str,
) -> String {
    let own = filter.unless_by_cause(matches);
    let [messages, letters] = [&tables.messages, &tables.dead_letters]
        .map(|it| with_local_messages::<Db>(it, filter, matches));
    format!(
        "{table} JOIN ( \
             SELECT message_id AS owner_id, consumer_name AS owner FROM {table} WHERE TRUE{own} \
             UNION SELECT message_id, consumer_name FROM {messages} \
             UNION SELECT message_id, consumer_name FROM {letters} \
         ) AS owners ON message_id = owners.owner_id AND consumer_name = owners.owner WHERE TRUE"
    )
}

/// Like [`with_local_messages`], for the outbox.
fn by_cause_or_own_id(tables: &TableNames, filter: &Filter, matches: &str) -> String {
    let (table, by_cause) = (&tables.outbox, outbox_by_cause(tables, filter));
    match filter.message_ids {
        None => format!("{by_cause} WHERE TRUE{matches}"),
        Some(_) => format!(
            "{table} JOIN ( \
                 SELECT id AS found_id FROM {by_cause} WHERE TRUE{matches} \
                 UNION SELECT id FROM {table} WHERE TRUE{matches} \
             ) AS selected ON id = selected.found_id WHERE TRUE"
        ),
    }
}

/// Returns the outbox with each row's cause as its `message_id`. A row without a cause keeps its own id.
pub(in crate::db) fn outbox_by_cause(tables: &TableNames, filter: &Filter) -> String {
    format!(
        "(SELECT COALESCE(caused_by, message_id) AS message_id, message_id AS published_id, id, destination, status, \
         tenant, ordering_key, erased_at, failure, created_at, sent_at FROM {} WHERE caused_by IS NOT NULL OR (TRUE{})) AS published",
        tables.outbox,
        filter.unless_by_cause(""),
    )
}

/// Lists the tenants whose data a row of [`outbox_by_cause`] can hold: that of its cause, and its own.
pub(in crate::db) fn outbox_tenants<Db: Dialect>() -> String {
    format!("{}, tenant", Db::TENANT_OF_ID)
}
