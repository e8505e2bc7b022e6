//! Checks SQLite's file, tables and settings at startup, as a pooled connection sees them.

use std::sync::Arc;

use inbox_core::__internal::Isolation;
use inbox_core::schema::Tables;
use sqlx::{Sqlite, SqliteConnection};

use super::dialect::{SQL_FILES, SqliteSql, Statements};
use crate::db::driver::dialect::syntax;
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{SharedSql, SqlFiles};
use crate::db::startup::inspect::{Finding, InspectOptions, Inspection, STATEMENT_OVERHEAD};
use crate::db::startup::schema::check_tables;
use crate::db::values::letter_status::IS_BLOCKING;

/// The levels of `synchronous` at which a commit survives a power failure: with a WAL, and with a rollback journal,
/// whose removal must reach the disk too.
const FULL: i64 = 2;
const EXTRA: i64 = 3;

const SQLITE_MAX_LENGTH: u64 = 1_000_000_000;

pub(super) async fn inspect(
    conn: &mut SqliteConnection,
    tables: &Tables,
    options: &InspectOptions,
) -> sqlx::Result<Inspection<Sqlite>> {
    let mut findings = Vec::new();
    if let Some(schema) = tables.schema_name() {
        findings.push(Finding::problem(format!(
            "SQLite has no schemas: remove `.schema({schema:?})`"
        )));
    }
    if options.behind_pooler {
        findings.push(Finding::problem(
            "SQLite has no poolers: remove `.behind_transaction_pooler()`",
        ));
    }
    let file: Option<String> =
        sqlx::query_scalar("SELECT file FROM pragma_database_list WHERE name = 'main'")
            .fetch_optional(&mut *conn)
            .await?;
    if file.is_none_or(|file| file.is_empty()) {
        findings.push(Finding::problem(
            "the SQLite database is in memory, so the pool's connections do not share it and it is lost when they \
             close; open a file, for example `sqlite://inbox.db?mode=rwc`",
            ));
    }
    findings.extend(check_tables::<Sqlite>(conn, tables, "main", false).await?);
    let synchronous: i64 = sqlx::query_scalar("PRAGMA synchronous")
        .fetch_one(&mut *conn)
        .await?;
    let journal: String = sqlx::query_scalar("PRAGMA journal_mode")
        .fetch_one(&mut *conn)
        .await?;
    check_settings(conn, &journal, &mut findings).await?;
    let names = TableNames::new::<Sqlite>(tables, "main");
    // RETURNING can refer to the new row only by the unqualified table name.
    let new_claim = names.processed.split_once('.').map_or("", |(_, name)| name);
    let files = SqlFiles::new(SQL_FILES, &names, syntax::<Sqlite>())
        .with("is_blocking", IS_BLOCKING)
        .with("new_claim", new_claim);
    Ok(Inspection {
        findings,
        isolation: Isolation::ReadCommitted,
        statements: Arc::new(Statements {
            sql: SqliteSql::load(&files)?,
            shared_sql: SharedSql::load(&files)?,
            tables: names,
            claim_timeout: options.claim_timeout,
            synchronous,
            durable: synchronous.max(if journal == "wal" { FULL } else { EXTRA }),
        }),
        max_payload: (SQLITE_MAX_LENGTH - STATEMENT_OVERHEAD, "the largest row"),
    })
}

async fn check_settings(
    conn: &mut SqliteConnection,
    journal: &str,
    findings: &mut Vec<Finding>,
) -> sqlx::Result<()> {
    if journal == "off" {
        findings.push(Finding::problem(
            "journal_mode = off: a failed handler's changes cannot be rolled back; set it to wal",
        ));
    }
    if journal == "memory" {
        findings.push(Finding::warning(
            "journal_mode = memory: a crash can corrupt the database after a message was acked; set it to wal",
            ));
    }
    // In other modes, a commit is atomic across files.
    if journal == "wal" {
        let select = "SELECT name FROM pragma_database_list WHERE name <> 'main' AND name <> 'temp' AND file <> ''";
        let attached: Vec<String> = sqlx::query_scalar(select).fetch_all(&mut *conn).await?;
        findings.extend(Finding::commits_elsewhere("attached databases", &attached));
    }
    let locking: String = sqlx::query_scalar("PRAGMA locking_mode")
        .fetch_one(&mut *conn)
        .await?;
    if locking == "exclusive" {
        findings.push(Finding::problem(
            "locking_mode = exclusive: one connection would lock all others out of the file; set it to normal",
            ));
    }
    Ok(())
}
