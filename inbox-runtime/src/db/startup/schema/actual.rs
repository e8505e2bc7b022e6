//! A table's actual shape, read from the database's catalog.

use std::collections::HashMap;

use super::expected::Content;
use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Row;

/// Tables by name. An object that is not a plain table is an `Err` with its kind, such as "a view".
pub(crate) type Described = HashMap<String, Result<Table, String>>;

/// Reads a database's catalog, and knows which values its types can store.
pub(crate) trait Catalog: Dialect {
    /// Describes those of the names that exist.
    fn describe(
        conn: &mut Self::Connection,
        schema: &str,
        names: &[&str],
    ) -> impl Future<Output = sqlx::Result<Described>> + Send;

    /// Returns the schemas other than `schema` that have a table with one of these names. Only PostgreSQL looks.
    fn other_schemas(
        _conn: &mut Self::Connection,
        _schema: &str,
        _names: &[&str],
    ) -> impl Future<Output = sqlx::Result<Vec<String>>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Returns `true` if the column's type stores all such content unchanged.
    fn can_store(column: &Column, content: Content) -> bool;

    /// Returns a suitable type for the content.
    fn type_for(content: Content) -> String;

    /// Returns `true` if a lowercased default is the current time, regardless of the session's time zone.
    fn is_now(default: &str) -> bool;
}

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) columns: Vec<Column>,
    pub(crate) indexes: Vec<Index>,
    /// Whether it has a foreign key with ON DELETE CASCADE.
    pub(crate) cascades: bool,
    /// The privileges that the session lacks.
    pub(crate) denied: Vec<String>,
    /// Database-specific problems. Each completes a sentence that starts with the table's name.
    pub(crate) flaws: Vec<String>,
}

pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) type_name: String,
    /// The maximum length, if the type has one.
    length: Option<i64>,
    /// The collation, if it treats different strings as equal.
    pub(crate) loose_collation: Option<String>,
    pub(super) is_nullable: bool,
    pub(super) default: Option<String>,
    /// Whether the column is auto-incrementing.
    pub(super) is_serial: bool,
}

impl Column {
    /// Reads a row of a database's `COLUMNS` query.
    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        let default = row.optional_text("default_value")?;
        Ok(Self {
            name: row.text("name")?,
            type_name: row.text("type_name")?,
            length: row.optional_integer("max_length")?,
            loose_collation: row.optional_text("loose_collation")?,
            is_nullable: row.flag("is_nullable")?,
            default: default.filter(|default| !bare(default).eq_ignore_ascii_case("NULL")),
            is_serial: row.optional_integer("is_serial")? == Some(1),
        })
    }

    /// Returns the first word of the type.
    pub(crate) fn family(&self) -> &str {
        self.type_name.split(['(', ' ']).next().unwrap_or_default()
    }

    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        let length = self.length.and_then(|length| usize::try_from(length).ok());
        length.is_none_or(|length| length >= bytes)
    }

    /// Returns `true` if the database generates a unique value for each row.
    pub(super) fn never_repeats(&self) -> bool {
        let is_uuid = |default: &String| default.contains("uuid") && default.contains("()");
        self.is_serial || self.default.as_ref().is_some_and(is_uuid)
    }
}

/// Strips the quotes and the cast that some catalogs add to a literal.
pub(super) fn bare(literal: &str) -> &str {
    let value = literal.split("::").next().unwrap_or_default();
    value.trim_matches('\'')
}

pub(crate) struct Index {
    pub(in crate::db) name: String,
    pub(super) is_unique: bool,
    /// Why the index lets some duplicates through. This is harmless if another key rejects them.
    pub(super) gap: Option<String>,
    /// Why the index is harmful even if there is another key.
    pub(super) defect: Option<String>,
    /// The indexed columns by name. An expression, a prefix or a different collation appears as its description.
    pub(crate) parts: Vec<String>,
}

impl Index {
    /// Reads one row per index part, sorted by index.
    pub(in crate::db) fn read_all<Db: Dialect>(rows: &[Row<Db>]) -> sqlx::Result<Vec<Self>> {
        let mut indexes = Vec::<Self>::new();
        for row in rows {
            let (name, part) = (row.text("name")?, row.text("part_name")?);
            match indexes.last_mut() {
                Some(index) if index.name == name => index.parts.push(part),
                _ => indexes.push(Self {
                    name,
                    is_unique: row.flag("is_unique")?,
                    gap: row.optional_text("gap")?,
                    defect: row.optional_text("defect")?,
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
