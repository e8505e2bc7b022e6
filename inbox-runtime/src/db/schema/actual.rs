//! A table as its database describes it.

use super::expected::Content;
use crate::db::dialect::Dialect;
use crate::db::driver::Row;

/// How a database describes its tables, and what its types can hold.
pub(crate) trait Catalog: Dialect {
    /// Whether a claim stores the number of its transaction.
    const CLAIMS_HAVE_NONCE: bool = false;

    /// Returns `None` if nothing has that name, and `Err` with its kind ("a view") if it is not a plain table.
    fn describe(
        conn: &mut Self::Connection,
        schema: &str,
        name: &str,
    ) -> impl Future<Output = sqlx::Result<Option<Result<Table, String>>>> + Send;

    /// Whether the column's type gives all such content back unchanged.
    fn holds(column: &Column, content: Content) -> bool;

    /// A type that does.
    fn type_for(content: Content) -> String;

    /// Whether a default, in lower case, is the current time whatever the session's time zone.
    fn is_now(default: &str) -> bool;
}

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) columns: Vec<Column>,
    pub(crate) indexes: Vec<Index>,
    /// Whether a foreign key deletes its rows with those of another table.
    pub(crate) cascades: bool,
    /// The privileges that the session lacks.
    pub(crate) denied: Vec<String>,
    /// What only this database can get wrong: ends of sentences that begin with the table's name.
    pub(crate) flaws: Vec<String>,
}

pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) type_name: String,
    /// The longest value, where the type has a limit.
    length: Option<i64>,
    /// Its collation, if that takes different texts for equal.
    pub(crate) loose_collation: Option<String>,
    pub(super) is_nullable: bool,
    pub(super) default: Option<String>,
    /// Whether the database numbers the rows in it.
    pub(super) is_serial: bool,
}

impl Column {
    /// Reads a row that has the fields in their order.
    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        let default = row.optional_text(5)?;
        Ok(Self {
            name: row.text(0)?,
            type_name: row.text(1)?,
            length: row.optional_integer(2)?,
            loose_collation: row.optional_text(3)?,
            is_nullable: row.flag(4)?,
            default: default.filter(|default| !bare(default).eq_ignore_ascii_case("NULL")),
            is_serial: row.flag(6)?,
        })
    }

    /// The first word of its type.
    pub(crate) fn family(&self) -> &str {
        self.type_name.split(['(', ' ']).next().unwrap_or_default()
    }

    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        let length = self.length.and_then(|length| usize::try_from(length).ok());
        length.is_none_or(|length| length >= bytes)
    }

    /// Whether the database gives each row another value.
    pub(super) fn never_repeats(&self) -> bool {
        let is_uuid = |default: &String| default.contains("uuid") && default.contains("()");
        self.is_serial || self.default.as_ref().is_some_and(is_uuid)
    }
}

/// A literal without the quotes and the cast that some catalogs add.
pub(super) fn bare(literal: &str) -> &str {
    let value = literal.split("::").next().unwrap_or_default();
    value.trim_matches('\'')
}

pub(crate) struct Index {
    pub(super) name: String,
    pub(super) is_unique: bool,
    /// Why it lets some duplicates pass. That does no harm beside a key that does not.
    pub(super) gap: Option<String>,
    /// Why it does harm even then.
    pub(super) defect: Option<String>,
    /// A column's name where the index compares it as the column does, else what it makes of it.
    pub(crate) parts: Vec<String>,
}

impl Index {
    /// Reads rows that have the fields in their order, one row for each part, sorted by index.
    pub(in crate::db) fn read_all<Db: Dialect>(rows: &[Row<Db>]) -> sqlx::Result<Vec<Self>> {
        let mut indexes = Vec::<Self>::new();
        for row in rows {
            let (name, part) = (row.text(0)?, row.text(4)?);
            match indexes.last_mut() {
                Some(index) if index.name == name => index.parts.push(part),
                _ => indexes.push(Self {
                    name,
                    is_unique: row.flag(1)?,
                    gap: row.optional_text(2)?,
                    defect: row.optional_text(3)?,
                    parts: vec![part],
                }),
            }
        }
        Ok(indexes)
    }

    pub(super) fn has(&self, column: &str) -> bool {
        self.parts.iter().any(|part| part == column)
    }

    pub(super) fn has_all(&self, columns: &[&str]) -> bool {
        columns.iter().all(|column| self.has(column))
    }
}
