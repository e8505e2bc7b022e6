//! Prepares the driver's statements through sqlx's cache.
//!
//! A cached statement is described without the server, so a migration can make its description wrong. The server
//! notices that when the statement runs. If the driver fails before then, the loan clears the cache.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use inbox_core::Tx;
use sqlx::postgres::types::Oid;
use sqlx::postgres::{PgColumn, PgStatement, PgTypeInfo};
use sqlx::{
    AssertSqlSafe, Column as _, Either, Executor as _, Postgres, SqlSafeStr as _, SqlStr,
    Statement as _,
};

use crate::command::tokens;
use crate::failure::Failure;

/// A statement as it was described to the driver.
#[derive(Clone)]
pub(crate) struct Prepared(PgStatement);

impl Prepared {
    pub(crate) async fn new(
        tx: &mut Tx<Postgres>,
        mut sql: String,
        oids: &[u32],
    ) -> Result<Self, Failure> {
        // The cache goes by the text alone, but the same text can come with other types, also from the handler itself.
        if sql.contains('$') || !oids.is_empty() {
            sql += &format!("\n-- {oids:?}");
        }
        if has_relative_time(&sql) {
            static SEEN: AtomicU64 = AtomicU64::new(0);
            sql += &format!("\n-- {}", SEEN.fetch_add(1, Relaxed));
        }
        let declared = Vec::from_iter(oids.iter().map(|oid| PgTypeInfo::with_oid(Oid(*oid))));
        match tx
            .prepare_with(AssertSqlSafe(sql).into_sql_str(), &declared)
            .await
        {
            Ok(statement) => Ok(Self(statement)),
            // sqlx looks up each type that it does not know, and cannot read the catalog's row for these.
            Err(sqlx::Error::ColumnDecode { .. }) => Err(Failure::refused(
                "multiranges or the catalog's internal types; cast the value to or from text",
            )),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn sql(&self) -> &SqlStr {
        self.0.sql()
    }

    pub(crate) fn parameters(&self) -> &[PgTypeInfo] {
        self.0
            .parameters()
            .and_then(Either::left)
            .unwrap_or_default()
    }

    pub(crate) fn columns(&self) -> &[PgColumn] {
        self.0.columns()
    }

    pub(crate) fn has_columns(&self, actual: &[PgColumn]) -> bool {
        fn shape(column: &PgColumn) -> (&str, u32) {
            (column.name(), oid(column.type_info()))
        }
        self.columns()
            .iter()
            .map(shape)
            .eq(actual.iter().map(shape))
    }
}

/// Returns `true` if a statement has a literal such as `'now'`, which gets its value when it is prepared.
fn has_relative_time(sql: &str) -> bool {
    let is_relative = |word: &str| {
        ["now", "today", "tomorrow", "yesterday"]
            .iter()
            .any(|it| word.eq_ignore_ascii_case(it))
    };
    let mut literals = tokens(sql).filter(|it| it.len() > 1 && it.ends_with(['\'', '$']));
    literals.any(|it| {
        it.split(|c: char| !c.is_ascii_alphabetic())
            .any(is_relative)
    })
}

pub(crate) fn oid(info: &PgTypeInfo) -> u32 {
    info.oid().map_or(0, |oid| oid.0)
}
