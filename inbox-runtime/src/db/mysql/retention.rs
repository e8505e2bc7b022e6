//! A purge batch on MariaDB and MySQL, which reads without locks and then deletes by key.

use sqlx::{AssertSqlSafe, Connection as _, MySql, MySqlConnection};

use super::dialect::{Statements, binary, delete_by_key, lock_name, seconds};
use super::schema::visible_indexes;
use crate::db::database::{Partitioning, Purging};
use crate::db::driver::dialect::list;
use crate::db::driver::query::{Query, Row, changed, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::microseconds;
use crate::db::operations::retention::{
    LOCK_TIMEOUT, PurgeBatch, PurgePosition, Purged, STATEMENT_TIMEOUT, erase_expired,
    finish_batch, is_in_scope, is_needed, with_scope,
};

/// The number of keys in one DELETE.
const BATCH_SIZE: usize = 1_000;

/// Before any time that a table can hold.
const EARLIEST: &str = "1000-01-01";

impl Partitioning for MySql {}

impl Purging for MySql {
    async fn purge(
        conn: &mut MySqlConnection,
        statements: &Statements,
        batch: &PurgeBatch<'_>,
    ) -> sqlx::Result<Purged> {
        let mut settings = vec![
            ("innodb_lock_wait_timeout", seconds(LOCK_TIMEOUT)),
            ("lock_wait_timeout", seconds(LOCK_TIMEOUT)),
        ];
        // MySQL has no timeout for statements that write.
        if statements.flavor.is_mariadb {
            settings.push(("max_statement_time", seconds(STATEMENT_TIMEOUT)));
        }
        // Erasing must skip locked rows, as in the inbox's other transactions. See `PoolSettings::options`.
        if statements.flavor.has_snapshot_isolation {
            settings.push(("innodb_snapshot_isolation", 0));
        }
        // The lock and the settings belong to the session, which the caller closes after an error.
        let lock = lock_name("purge", &statements.tables.processed);
        let current = list(&settings, |(name, _)| {
            format!("CONCAT('{name} = ', @@{name})")
        });
        let select = format!(
            "SELECT GET_LOCK('{lock}', 0) AS is_locked, CONCAT_WS(', ', {current}) AS settings"
        );
        let row = one_row::<Self>(conn, select).await?;
        if row.text("is_locked")? != "1" {
            return Ok(Purged::Elsewhere);
        }
        let restore = format!(
            "SET SESSION {}; DO RELEASE_LOCK('{lock}')",
            row.text("settings")?
        );
        let begin = format!(
            "SET SESSION {}; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; START TRANSACTION",
            list(&settings, |(name, value)| format!("{name} = {value}"))
        );
        let mut tx = conn.begin_with(AssertSqlSafe(begin)).await?;
        let purged = match batch.expiry.deletes() {
            true => delete_expired(&mut tx, &statements.tables, batch).await?,
            false => erase_expired::<Self>(&mut tx, &statements.tables, batch).await?,
        };
        tx.commit().await?;
        run::<Self>(conn, restore).await?;
        Ok(purged)
    }
}

async fn delete_expired(
    conn: &mut MySqlConnection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
) -> sqlx::Result<Purged> {
    let (table, time) = batch.expiry.rows.table_and_time(tables);
    let key = batch.expiry.rows.key();
    let is_in_scope = is_in_scope::<MySql>(batch, tables);
    let cutoff = Query::<MySql>::new(
        "SELECT CAST(TIMESTAMP '1970-01-01 00:00:00' + INTERVAL $1 MICROSECOND AS CHAR)",
    );
    let cutoff = cutoff.integer(microseconds(batch.cutoff));
    let cutoff = cutoff.one(conn).await?.text(0)?;
    let select = Query::<MySql>::new(format!(
        "SELECT CAST({time} AS CHAR) AS time_text, {} AS is_needed, {} FROM {table} AS old \
         WHERE {is_in_scope} AND {time} >= $3 AND {time} < $4 ORDER BY {time} LIMIT $5 OFFSET $6",
        is_needed(batch.expiry.rows, tables),
        key.join(", "),
    ));
    let rows = with_scope(select, batch)
        .text(batch.from.map_or(EARLIEST, |from| &from.at))
        .text(&*cutoff)
        .integer(batch.limit)
        .integer(batch.from.map_or(0, |from| from.kept))
        .uncached()
        .all(conn)
        .await?;

    let mut keys = Vec::with_capacity(rows.len());
    let mut next = None;
    for row in &rows {
        let is_needed = row.flag("is_needed")?;
        if !is_needed {
            keys.push(select_key(row, key)?);
        }
        let previous = next.as_ref().or(batch.from);
        next = Some(PurgePosition::after(
            previous,
            row.text("time_text")?,
            is_needed.into(),
        ));
    }
    let mut removed = 0;
    for keys in keys.chunks(BATCH_SIZE) {
        // The key is not always the primary one, and has no fixed name.
        let is_key = format!("Non_unique = 0 AND LOWER(Column_name) = '{}'", key[0]);
        let indexes = visible_indexes(conn, table, &is_key).await?.join(", ");
        // Check the time again in case a row has changed.
        let delete = delete_by_key(table, &indexes, key, keys);
        let delete = format!("{delete} WHERE {time} < '{cutoff}'");
        removed += changed::<MySql>(conn, delete).await? as u64;
    }
    finish_batch::<MySql>(conn, tables, batch, rows.len() as u64, removed, next).await
}

/// Returns a SELECT of literals for the key in `row`.
fn select_key(row: &Row<MySql>, key: &[&str]) -> sqlx::Result<String> {
    let mut values = Vec::new();
    for &column in key {
        let value = match column {
            "id" => row.integer::<i64>(column)?.to_string(),
            _ => binary(row.bytes(column)?),
        };
        values.push(format!("{value} AS wanted_{column}"));
    }
    Ok(format!("SELECT {}", values.join(", ")))
}
