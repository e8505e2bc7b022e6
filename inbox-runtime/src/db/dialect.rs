//! The few places in which the databases spell the same SQL differently.

use std::fmt;

use super::driver::Driver;
use super::sql::SharedSql;
use super::tables::TableNames;

/// How a database spells the SQL that all of them share.
pub(crate) trait Dialect: Driver + inbox_core::Database {
    /// What statements are made from: the table names and settings that were resolved at start-up.
    type Statements: fmt::Debug + Send + Sync + 'static;

    /// The current time, in UTC.
    const CURRENT_TIME: &str;

    /// What makes the rest of a transaction walk indexes in their order, whatever the statistics say.
    const BY_INDEX: &[&str] = &[];

    /// What locks the rows of a SELECT.
    const FOR_UPDATE: &str = "FOR UPDATE";

    /// The same, and passes over rows that are locked.
    const SKIP_LOCKED: &str = "FOR UPDATE SKIP LOCKED";

    /// Whether an UPDATE can select from its own table.
    const UPDATES_FROM_ITSELF: bool = true;

    /// Whether an INSERT can have RETURNING.
    const HAS_RETURNING: bool = true;

    /// Whether further statements can be appended to the text that begins a transaction.
    const CAN_EXTEND_BEGIN: bool = false;

    /// The names of the tables.
    fn table_names(statements: &Self::Statements) -> &TableNames;

    /// The statements on the delivery path that every database has.
    fn sql(statements: &Self::Statements) -> &SharedSql;

    /// Whether a pooler may give each transaction another session of the server.
    fn is_behind_pooler(_statements: &Self::Statements) -> bool {
        false
    }

    /// The current time plus so many microseconds.
    fn now_plus(microseconds: &str) -> String;

    /// A time as microseconds since 1970.
    fn epoch_microseconds(time: &str) -> String;

    /// A SELECT of about how many rows and bytes the table `$2` in the schema `$1` has, with its indexes.
    fn size_of(table: &str) -> String;

    /// The condition that the time in `column` has come at `moment`.
    #[must_use]
    fn is_reached(column: &str, moment: &str) -> String {
        format!("{column} <= {moment}")
    }

    /// The end of an INSERT into `table` that makes `changes` to the row with the same `key`, if it meets `condition`.
    ///
    /// A change is a column and its value; `excluded.COLUMN` is what was to be inserted. MySQL makes them one by one,
    /// so the column of the condition comes last.
    #[must_use]
    fn on_conflict(_table: &str, key: &str, changes: &[(&str, &str)], condition: &str) -> String {
        let changes = list(changes, |(column, value)| format!("{column} = {value}"));
        format!("ON CONFLICT ({key}) DO UPDATE SET {changes} WHERE {condition}")
    }
}

/// The condition for these rows.
pub(super) fn has_id(ids: impl IntoIterator<Item = i64>) -> String {
    format!("id IN ({})", id_list(ids))
}

pub(super) fn id_list(ids: impl IntoIterator<Item = i64>) -> String {
    list(ids, |id| id.to_string())
}

/// Joins with commas. SQL has no empty lists, so that one is `NULL`, which equals nothing.
pub(super) fn list<T>(
    items: impl IntoIterator<Item = T>,
    write: impl FnMut(T) -> String,
) -> String {
    let items: Vec<_> = items.into_iter().map(write).collect();
    if items.is_empty() {
        "NULL".to_owned()
    } else {
        items.join(", ")
    }
}

/// Displays bytes as hex digits.
pub(super) struct Hex<'a>(pub(super) &'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self.0.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        digits
            .filter_map(|digit| char::from_digit(digit.into(), 16))
            .try_for_each(|digit| fmt::Write::write_char(f, digit))
    }
}

/// A subquery that counts what follows FROM, and stops at `limit`.
pub(super) fn count_up_to(limit: u64, rows: &str) -> String {
    format!("(SELECT count(*) FROM (SELECT 1 AS one FROM {rows} LIMIT {limit}) AS counted)")
}

/// The microseconds since a time.
pub(super) fn age<Db: Dialect>(time: &str) -> String {
    let [now, then] = [Db::CURRENT_TIME, time].map(Db::epoch_microseconds);
    format!("({now}) - ({then})")
}
