//! What start-up asks of a database, and what it finds.

use std::time::Duration;

use super::dialect::Dialect;
use crate::tables::Tables;

/// How many bytes a statement may need besides the payload.
pub(super) const BESIDE_PAYLOAD: u64 = 1024 * 1024;

/// The remedy for a missing table or column.
pub(super) const RUN_MIGRATIONS: &str =
    "run `inbox_runtime::migrate(&pool)` or add `.migrate_on_start()`";

/// What the runtime will ask of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Requisites {
    /// How long a claim may wait for a copy in work elsewhere.
    pub claim_timeout: Duration,
    /// The longest time limit of a handler.
    pub longest_handler: Duration,
    /// Whether a pooler may give each transaction another session of the server.
    pub behind_pooler: bool,
}

/// What start-up found.
#[derive(Debug)]
pub struct Inspection<Db: Dialect> {
    /// Findings, in the order in which they were made.
    pub findings: Vec<Finding>,
    /// Statements for the tables as they are.
    pub statements: Db::Statements,
    /// The largest payload that can be stored beside its properties and headers, in bytes, and what limits it.
    pub largest_payload: (u64, &'static str),
}

/// One thing that start-up should report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Whether the runtime may start in spite of it.
    pub severity: Severity,
    /// The setting or table by name, its value, and the remedy.
    pub text: String,
}

impl Finding {
    /// What is wrong when a pooler hands sessions around and nobody said so.
    pub const SHARED_SESSIONS: &str = "the pool's connections share sessions of the server: a pooler in transaction \
         mode stands between. Connect directly, or in session mode; or add `.behind_transaction_pooler()`, whose \
         documentation says what the pooler needs (dead letters: `open_behind_transaction_pooler`)";

    /// Something that weakens the guarantee in a way that the operator may have chosen.
    pub fn warning(text: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            text: text.into(),
        }
    }

    /// Something that makes the guarantee impossible.
    pub fn problem(text: impl Into<String>) -> Self {
        Self {
            severity: Severity::Problem,
            text: text.into(),
        }
    }
}

/// How bad a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// Logged, and started anyway.
    Warning,
    /// Not started.
    Problem,
}

/// Each table with the columns that this version needs.
pub(super) fn required_columns(tables: &Tables) -> [(&str, &'static str); 4] {
    [
        (
            tables.processed_name(),
            "message_id consumer_name received_at message_type correlation_id payload_hash",
        ),
        (
            tables.dead_letters_name(),
            "id entry_key source consumer_name message_id message_type handler reason failure attempts \
             headers payload first_failed_at last_failed_at replayed_at replayed_by replays",
        ),
        (
            tables.attempts_name(),
            "message_id consumer_name attempts first_failed_at last_failed_at last_failure starts",
        ),
        (
            tables.messages_name(),
            "id consumer_name message_id source status headers payload stored_at next_attempt_at \
             claimed_at claimed_by claim_token",
        ),
    ]
}

/// Compares the columns that a table has with those that it needs.
pub(super) fn check_columns(table: &str, required: &str, found: &[String]) -> Option<Finding> {
    if found.is_empty() {
        return Some(Finding::problem(format!(
            "the table {table:?} does not exist; {RUN_MIGRATIONS}"
        )));
    }
    let is_missing = |column: &&str| !found.iter().any(|found| found == column);
    let missing: Vec<_> = required.split(' ').filter(is_missing).collect();
    (!missing.is_empty()).then(|| {
        Finding::problem(format!(
            "the table {table:?} is older than this version: it has no column {}; {RUN_MIGRATIONS}",
            missing.join(", ")
        ))
    })
}
