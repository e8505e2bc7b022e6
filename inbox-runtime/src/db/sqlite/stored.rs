//! Stored messages on SQLite, which uses only the shared SQL.

use std::collections::BTreeSet;

use sqlx::Sqlite;

use crate::db::database::Storing;
use crate::db::driver::query::Query;
use crate::db::tables::stored::order::select_head;
use crate::db::tables::stored::{FirstRow, StoredRows};

impl Storing for Sqlite {
    async fn first_rows(
        rows: &mut StoredRows<'_, Self>,
        consumer: &str,
        keys: &BTreeSet<&str>,
    ) -> sqlx::Result<Vec<FirstRow>> {
        let mut found = Vec::new();
        for key in keys {
            let select = Query::<Self>::new(select_head(rows.table, "$1", "$2"));
            if let Some(first) = select.id(consumer).id(*key).optional(rows.conn).await? {
                found.push(FirstRow::read(&first)?);
            }
        }
        Ok(found)
    }
}
