//! Stored messages on SQLite, which uses only the shared SQL.

use std::sync::Arc;

use sqlx::Sqlite;

use crate::db::database::{Backend, Storing};
use crate::db::driver::query::Query;
use crate::db::tables::stored::order::select_head;
use crate::db::tables::stored::rowwise::{insert_rowwise, lease_rowwise};
use crate::db::tables::stored::{LeaseTerms, LeasedMessage, NewMessage, StoredRows};
use crate::db::values::status::MessageStatus::{self, Waiting};

impl Storing for Sqlite {
    async fn insert(rows: &mut StoredRows<'_, Self>, new: &[NewMessage<'_>]) -> sqlx::Result<u64> {
        insert_rowwise::<Self>(rows.conn, &rows.statements.rowwise_sql, new).await
    }

    async fn lease(
        backend: &mut Backend<Self>,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let statements = Arc::clone(&backend.statements);
        lease_rowwise(backend, &statements.rowwise_sql, terms).await
    }

    async fn next_heads(
        rows: &mut StoredRows<'_, Self>,
        consumer: &str,
        keys: &[&str],
    ) -> sqlx::Result<Vec<i64>> {
        let mut heads = Vec::new();
        for key in keys {
            let select = Query::<Self>::new(select_head(rows.table, "$1", "$2"));
            if let Some(first) = select.id(consumer).id(*key).optional(rows.conn).await?
                && MessageStatus::read(&first)? == Some(Waiting)
            {
                heads.push(first.integer(0)?);
            }
        }
        Ok(heads)
    }
}
