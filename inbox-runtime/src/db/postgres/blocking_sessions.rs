//! Finds the sessions that are in the inbox's way.
//!
//! Every role sees `pg_locks`, and each session's process id, application and transaction ids. The start of another
//! role's transaction is NULL without `pg_read_all_stats`.

use std::time::Duration;

use inbox_core::__internal::Backend as _;
use inbox_core::schema::{TableKind, Tables};
use sqlx::{PgConnection, Postgres};

use super::literals;
use crate::db::driver::dialect::{Dialect as _, age, list};
use crate::db::driver::query::all_rows;
use crate::db::values::blocking_session::BlockingSession;

/// The number of later transactions that makes a snapshot old if its time is hidden.
const MANY_TRANSACTIONS: u32 = 10_000;

pub(super) async fn find(
    conn: &mut PgConnection,
    tables: &Tables,
    min_age: Duration,
) -> sqlx::Result<Vec<BlockingSession>> {
    let kinds = [
        TableKind::Processed,
        TableKind::Partitioned,
        TableKind::Messages,
        TableKind::Attempts,
        TableKind::DeadLetters,
        TableKind::Steps,
        TableKind::Locks,
    ];
    let tables = list(kinds, |kind| {
        let table = Postgres::quoted_table(tables, kind);
        format!("to_regclass({})", literals::text(table.as_str()))
    });
    let columns = format!(
        "NULLIF(pid, 0) AS process, NULLIF(application_name, '') AS application, {} AS age_micros",
        age::<Postgres>("xact_start")
    );
    // A handler's transaction begins with its claim, so the inbox's sessions are those with a lock on its tables.
    // Workers queue up behind each other for a locked row, so the search goes on to a session that does not wait.
    // A busy row is always locked by some worker, which is harmless unless it keeps the lock for a while.
    // A long handler has an old snapshot too, but naming it would make an operator end it. A dump also locks the
    // inbox's tables, but has written nothing.
    let select = format!(
        "WITH RECURSIVE ours AS (SELECT DISTINCT pid FROM pg_locks WHERE relation IN ({tables}) \
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database())), \
         blockers (pid) AS (SELECT unnest(pg_blocking_pids(pid)) FROM ours \
             UNION SELECT unnest(pg_blocking_pids(pid)) FROM blockers) \
         (SELECT 1 AS holds_lock, {columns} FROM blockers LEFT JOIN pg_stat_activity USING (pid) \
          WHERE cardinality(pg_blocking_pids(pid)) = 0 AND COALESCE( \
              xact_start < statement_timestamp() - interval '1 second', \
              NOT EXISTS (SELECT FROM ours WHERE ours.pid = blockers.pid)) \
          ORDER BY xact_start LIMIT 1) \
         UNION ALL \
         (SELECT 0, {columns} FROM pg_stat_activity, \
              LATERAL (SELECT GREATEST(age(backend_xmin), age(backend_xid)) AS transactions) AS since \
          WHERE transactions IS NOT NULL AND usesysid IS NOT NULL AND pid <> pg_backend_pid() \
              AND NOT EXISTS (SELECT FROM ours WHERE ours.pid = pg_stat_activity.pid AND backend_xid IS NOT NULL) \
              AND COALESCE(datname = current_database(), TRUE) \
              AND COALESCE(xact_start < {long_ago}, transactions > {MANY_TRANSACTIONS}) \
          ORDER BY transactions DESC, xact_start LIMIT 1)",
        long_ago = Postgres::now_plus(&format!("(-{})", min_age.as_micros())),
    );
    let mut found = Vec::new();
    for row in all_rows::<Postgres>(conn, select).await? {
        found.push(BlockingSession {
            holds_lock: row.flag("holds_lock")?,
            process: row.optional_integer("process")?,
            application: row.optional_text("application")?,
            age: row.optional_age("age_micros")?,
        });
    }
    found.dedup_by_key(|it| it.process);
    Ok(found)
}
