//! Stored messages on SQLite, which uses only the shared SQL.

use std::collections::BTreeSet;
use std::sync::Arc;

use sqlx::Sqlite;

use crate::db::database::{Backend, Storing};
use crate::db::driver::query::Query;
use crate::db::tables::stored::order::select_head;
use crate::db::tables::stored::rowwise::{insert_rowwise, lease_rowwise};
use crate::db::tables::stored::{
    FirstRow, Inserted, LeaseTerms, LeasedMessage, NewMessage, StoredRows,
};

impl Storing for Sqlite {
    async fn insert(
        rows: &mut StoredRows<'_, Self>,
        new: &[NewMessage<'_>],
    ) -> sqlx::Result<Inserted> {
        insert_rowwise::<Self>(rows.conn, &rows.statements.rowwise_sql, new).await
    }

    async fn lease(
        backend: &mut Backend<Self>,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let statements = Arc::clone(&backend.statements);
        lease_rowwise(backend, &statements.rowwise_sql, None, terms).await
    }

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
