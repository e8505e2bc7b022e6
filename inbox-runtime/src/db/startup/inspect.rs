//! The inputs and results of the database inspection at startup.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::__internal::Isolation;

use crate::db::driver::dialect::Dialect;

/// The bytes that a statement may need in addition to the payload.
pub(in crate::db) const STATEMENT_OVERHEAD: u64 = 1024 * 1024;

/// The runtime settings that the inspection checks the database against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InspectOptions {
    /// How long a claim may wait for another process that is handling the same message.
    pub(crate) claim_timeout: Duration,
    /// The longest timeout of any handler.
    pub(crate) max_handler: Duration,
    /// Whether a pooler may give each transaction a different server session.
    pub(crate) behind_pooler: bool,
    /// Whether a commit counts only when standbys have it.
    pub(crate) waits_for_standbys: bool,
    /// Whether the statements are for workers, rather than for an operator's commands.
    pub(crate) runs_handlers: bool,
}

#[derive(Debug)]
pub(crate) struct Inspection<Db: Dialect> {
    pub(crate) findings: Vec<Finding>,
    pub(crate) statements: Arc<Db::Statements>,
    /// The largest payload that can be stored, in bytes, and the name of the limit.
    pub(crate) max_payload: (u64, &'static str),
    /// The level at which the pool begins a transaction.
    pub(crate) isolation: Isolation,
}

/// A warning or problem to report at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// The name of the setting or table, its value, and the remedy.
    pub(crate) text: String,
}

impl Finding {
    /// Reports something that weakens the guarantee, but may be the operator's choice.
    pub(crate) fn warning(text: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            text: text.into(),
        }
    }

    /// Warns about objects whose writes do not commit together with the claim, if there are any.
    pub(in crate::db) fn commits_elsewhere(kind: &str, names: &[String]) -> Option<Self> {
        some_of(names).map(|listed| {
            Self::warning(format!(
                "the pool can write to {kind} ({listed}): a handler's writes to them do not commit together with \
                 its claim, so they can be repeated or lost; keep handlers from writing to them, or make those \
                 writes idempotent"
            ))
        })
    }

    /// Reports something that can lose or leak data, and that only the user can change or accept.
    pub(in crate::db) fn risk(text: String) -> Self {
        Self {
            severity: Severity::Risk,
            text,
        }
    }

    /// Reports that `event` loses commits that the server has confirmed.
    pub(in crate::db) fn lossy_commits(event: &str, remedy: &str) -> Self {
        Self::risk(format!(
            "{event} loses the latest acknowledged messages; {remedy}, or accept that with \
             `.durability(Durability::primary())`"
        ))
    }

    /// Reports that commits do not wait for `standbys`.
    pub(in crate::db) fn lossy_failover(standbys: &str, remedy: &str) -> Self {
        let event = format!("commits do not wait for {standbys}, so a failover");
        Self::lossy_commits(&event, remedy)
    }

    /// Warns that the state of replication is unknown.
    pub(crate) fn failover_not_checked(why: &str) -> Self {
        Self::warning(format!(
            "not checked: whether a failover can lose acknowledged messages ({why})"
        ))
    }

    /// Reports something that makes the guarantee impossible.
    pub(crate) fn problem(text: impl Into<String>) -> Self {
        Self {
            severity: Severity::Problem,
            text: text.into(),
        }
    }

    /// Reports that this user or this server can only read.
    pub(in crate::db) fn cannot_write(text: impl Into<String>) -> Self {
        Self {
            severity: Severity::CannotWrite,
            text: text.into(),
        }
    }
}

/// Lists the first of `names`, or returns `None` if there are none.
pub(super) fn some_of(names: &[String]) -> Option<String> {
    const MAX_NAMES: usize = 20;
    let mut listed = names[..names.len().min(MAX_NAMES)].join(", ");
    if names.len() > MAX_NAMES {
        listed += &format!(" and {} more", names.len() - MAX_NAMES);
    }
    (!names.is_empty()).then_some(listed)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    /// The finding is logged, and the inbox starts.
    Warning,
    /// A new installation does not start, and one that already runs raises an alert.
    Risk,
    /// The inbox does not start, but an `Admin` opens. The database then rejects its changes.
    CannotWrite,
    /// Neither an inbox nor an `Admin` starts.
    Problem,
}
