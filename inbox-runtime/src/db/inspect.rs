//! What start-up asks of a database, and what it finds.

use std::time::Duration;

use super::dialect::Dialect;

/// How many bytes a statement may need besides the payload.
pub(super) const STATEMENT_OVERHEAD: u64 = 1024 * 1024;

/// What the runtime will ask of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InspectOptions {
    /// How long a claim may wait for a copy in work elsewhere.
    pub(crate) claim_timeout: Duration,
    /// The longest time limit of a handler.
    pub(crate) max_handler: Duration,
    /// Whether a pooler may give each transaction another session of the server.
    pub(crate) behind_pooler: bool,
}

/// What start-up found.
#[derive(Debug)]
pub(crate) struct Inspection<Db: Dialect> {
    /// Findings, in the order in which they were made.
    pub(crate) findings: Vec<Finding>,
    /// Statements for the tables as they are.
    pub(crate) statements: Db::Statements,
    /// The largest payload that can be stored beside its properties and headers, in bytes, and what limits it.
    pub(crate) max_payload: (u64, &'static str),
}

/// One thing that start-up should report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    /// Whether the runtime may start in spite of it.
    pub(crate) severity: Severity,
    /// The setting or table by name, its value, and the remedy.
    pub(crate) text: String,
}

impl Finding {
    /// What is wrong when a pooler hands sessions around and nobody said so.
    pub(crate) const SHARED_SESSIONS: &str = "the pool's connections share sessions of the server: a pooler in transaction \
         mode stands between. Connect directly, or in session mode; or add `.behind_transaction_pooler()`, whose \
         documentation says what the pooler needs (for an `Admin`: `open_behind_transaction_pooler`)";

    /// Something that weakens the guarantee in a way that the operator may have chosen.
    pub(crate) fn warning(text: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            text: text.into(),
        }
    }

    /// Something that makes the guarantee impossible.
    pub(crate) fn problem(text: impl Into<String>) -> Self {
        Self {
            severity: Severity::Problem,
            text: text.into(),
        }
    }
}

/// How bad a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    /// Logged, and started anyway.
    Warning,
    /// Not started.
    Problem,
}
