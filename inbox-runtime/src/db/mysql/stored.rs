//! Stored messages on MariaDB and MySQL. Only the search for heads differs from the shared SQL.

use std::collections::BTreeSet;
use std::sync::Arc;

use sqlx::MySql;

use super::dialect::binary;
use crate::db::database::{Backend, Storing};
use crate::db::driver::query::all_rows;
use crate::db::tables::stored::order::select_head;
use crate::db::tables::stored::rowwise::lease_rowwise;
use crate::db::tables::stored::{FirstRow, LeaseTerms, LeasedMessage, StoredRows};

impl Storing for MySql {
    async fn lease(
        backend: &mut Backend<Self>,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let statements = Arc::clone(&backend.statements);
        let count_due = Some(&statements.sql.count_due);
        lease_rowwise(backend, count_due, terms).await
    }

    /// Uses one statement per key, because in a subquery MySQL would read all of the key's rows. The statements are not
    /// prepared, because MariaDB reads all of a key's done rows when it reuses a prepared statement.
    async fn first_rows(
        rows: &mut StoredRows<'_, Self>,
        consumer: &str,
        keys: &BTreeSet<&str>,
    ) -> sqlx::Result<Vec<FirstRow>> {
        // Well below the smallest usual `max_allowed_packet`.
        const KEYS_PER_QUERY: usize = 256;
        let (consumer, mut found) = (binary(consumer), Vec::new());
        for keys in Vec::from_iter(keys).chunks(KEYS_PER_QUERY) {
            let select = |key| select_head(rows.table, &consumer, &binary(key));
            let selects = Vec::from_iter(keys.iter().map(select)).join("; ");
            for first in all_rows::<Self>(rows.conn, selects).await? {
                found.push(FirstRow::read(&first)?);
            }
        }
        Ok(found)
    }
}
