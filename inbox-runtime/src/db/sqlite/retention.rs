//! A purge batch on SQLite, where the write lock lets only one process purge at a time.

use sqlx::{Connection as _, Sqlite, SqliteConnection};

use super::dialect::Statements;
use super::session::replace_busy_timeout;
use crate::db::database::{Partitioning, Purging};
use crate::db::driver::query::Query;
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::microseconds;
use crate::db::operations::retention::{
    LOCK_TIMEOUT, PurgeBatch, PurgePosition, Purged, erase_expired, finish_batch, is_in_scope,
    is_needed, with_scope,
};

impl Partitioning for Sqlite {}

impl Purging for Sqlite {
    async fn purge(
        conn: &mut SqliteConnection,
        statements: &Statements,
        batch: &PurgeBatch<'_>,
    ) -> sqlx::Result<Purged> {
        let busy_timeout = replace_busy_timeout(conn, LOCK_TIMEOUT).await?;
        let mut tx = conn.begin_with("BEGIN IMMEDIATE").await?;
        let purged = match batch.expiry.deletes() {
            true => delete_expired(&mut tx, &statements.tables, batch).await?,
            false => erase_expired::<Self>(&mut tx, &statements.tables, batch).await?,
        };
        tx.commit().await?;
        replace_busy_timeout(conn, busy_timeout).await?;
        Ok(purged)
    }
}

async fn delete_expired(
    conn: &mut SqliteConnection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
) -> sqlx::Result<Purged> {
    let cutoff =
        Query::<Sqlite>::new("SELECT strftime('%Y-%m-%dT%H:%M:%fZ', $1 / 1e6, 'unixepoch')");
    let cutoff = cutoff.integer(microseconds(batch.cutoff));
    let cutoff = cutoff.one(conn).await?.text(0)?;
    let [examine, delete] = examine_and_delete(tables, batch).map(|text| {
        with_scope(Query::<Sqlite>::new(text), batch)
            .text(batch.from.map_or("", |from| &from.at))
            .text(&*cutoff)
            .integer(batch.limit)
            .integer(batch.from.map_or(0, |from| from.kept))
            .uncached()
    });
    let row = examine.one(conn).await?;
    let removed = delete.execute(conn).await?;
    let (examined, last, kept) = (
        row.integer("examined")?,
        row.optional_text("last_at")?,
        row.integer("kept")?,
    );
    let next = last.map(|at| PurgePosition::after(batch.from, at, kept));
    finish_batch::<Sqlite>(conn, tables, batch, examined, removed, next).await
}

fn examine_and_delete(tables: &TableNames, batch: &PurgeBatch<'_>) -> [String; 2] {
    let rows = batch.expiry.rows;
    let (table, time) = rows.table_and_time(tables);
    let key = rows.key().join(", ");
    let is_in_scope = is_in_scope::<Sqlite>(batch, tables);
    // A manually edited time may sort before the cutoff although it is later, or is not a valid time.
    let is_young = format!("(julianday({time}, 'auto') < julianday($4)) IS NOT TRUE");
    let examined = format!(
        "SELECT {key}, {time} AS at, ({is_young} OR {}) AS is_needed FROM {table} AS old \
         WHERE {is_in_scope} AND {time} >= $3 AND {time} < $4 ORDER BY {time} LIMIT $5 OFFSET $6",
        is_needed(rows, tables)
    );
    [
        format!(
            "WITH examined AS MATERIALIZED ({examined}) \
             SELECT count(*) AS examined, max(at) AS last_at, \
                 count(*) FILTER (WHERE is_needed AND at = (SELECT max(at) FROM examined)) AS kept \
             FROM examined"
        ),
        format!(
            "DELETE FROM {table} WHERE ({key}) IN \
             (SELECT {key} FROM ({examined}) WHERE NOT is_needed)"
        ),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use crate::db::database::Storage as _;
    use crate::db::operations::retention::{Expiry, PurgeTarget};
    use inbox_core::schema::Tables;

    async fn plan(conn: &mut SqliteConnection, statement: &str) -> Vec<String> {
        let explain = Query::<Sqlite>::new(format!("EXPLAIN QUERY PLAN {statement}"));
        let explain = explain.id("billing").integer(60);
        let explain = explain.text("").text("2").integer(10).integer(0);
        let rows = explain.all(conn).await.unwrap();
        rows.iter().map(|row| row.text("detail").unwrap()).collect()
    }

    /// This holds regardless of the tables' sizes, because the planner has no statistics until ANALYZE runs.
    #[tokio::test]
    async fn expired_rows_are_found_by_the_index_on_their_time() {
        let mut conn = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        let tables = Tables::default();
        Sqlite::migrate(&mut conn, &tables).await.unwrap();
        let tables = TableNames::new::<Sqlite>(&tables, "main");
        for (rows, index) in [
            (
                PurgeTarget::Claims,
                "inbox_processed_messages_received_at (consumer_name=? AND received_at>? AND received_at<?)",
            ),
            (
                PurgeTarget::Attempts,
                "inbox_attempts_last_failed_at (consumer_name=? AND last_failed_at>? AND last_failed_at<?)",
            ),
            (
                PurgeTarget::Stored,
                "(consumer_name=? AND done_at>? AND done_at<?)",
            ),
            (
                PurgeTarget::Discarded,
                "(consumer_name=? AND discarded_at>? AND discarded_at<?)",
            ),
            (PurgeTarget::Sent, "(sent_at>? AND sent_at<?)"),
            (
                PurgeTarget::Steps,
                "(consumer_name=? AND written_at>? AND written_at<?)",
            ),
        ] {
            let expiry = Expiry {
                rows,
                consumer: (rows != PurgeTarget::Sent).then(|| "billing".to_owned()),
                retention: Duration::ZERO,
                margin: Duration::ZERO,
                read_at: UNIX_EPOCH,
                held_since: None,
                has_partitions: false,
                without_last_ticks: String::new(),
            };
            let batch = PurgeBatch {
                expiry: &expiry,
                cutoff: UNIX_EPOCH,
                watermark: UNIX_EPOCH,
                limit: 10,
                since: None,
                from: None,
            };
            for statement in &examine_and_delete(&tables, &batch) {
                let plan = plan(&mut conn, statement).await;
                assert!(plan.iter().any(|step| step.contains(index)), "{plan:#?}");
                for step in &plan {
                    // Scanning the examined rows is fine, because there are few.
                    let is_whole = step.strip_prefix("SCAN ").is_some_and(|what| {
                        !["examined", "(", "recorded"]
                            .iter()
                            .any(|it| what.starts_with(it))
                    });
                    let sorts = step.contains("TEMP B-TREE");
                    assert!(!is_whole && !sorts, "{step} in {plan:#?}");
                }
            }
        }
    }
}
