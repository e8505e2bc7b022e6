//! Decides which of a consumer's rows a process may lease. It leaves the others untouched, for another version.
//!
//! A row is routed once, and belongs to one consumer. A process leases it only if it declares the row's source and has
//! a handler for its type.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

#[cfg(feature = "admin")]
use super::{kind::RowKind, waiting::StoredMessage};
use crate::db::driver::dialect::{Dialect, list};

/// The messages that the handlers of one consumer take in one process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Subscriptions {
    pub(crate) consumer: String,
    /// The sources from which a handler takes every type.
    pub(crate) sources: BTreeSet<String>,
    /// The other sources, with each type that a handler takes.
    pub(crate) types: BTreeSet<(String, String)>,
    /// The sources whose id rules the process has. A worker for stored messages has none.
    pub(crate) identifies: BTreeSet<String>,
}

impl Subscriptions {
    /// Returns the condition that the process may lease a row of the consumer. PostgreSQL's `lease` repeats it.
    pub(super) fn condition<Db: Dialect>(&self) -> String {
        let literals = |names: &BTreeSet<String>| list(names, |name| Db::text_literal(name));
        let mut has_handler = format!("source IN ({})", literals(&self.sources));
        for (source, name) in &self.types {
            let (source, name) = (Db::text_literal(source), Db::text_literal(name));
            has_handler += &format!(" OR source = {source} AND message_type = {name}");
        }
        // COALESCE hides the condition from the planner, which would expect few matches and sort the whole backlog.
        format!(
            "COALESCE(({has_handler} OR recipients IS NOT NULL) AND (message_id IS NOT NULL OR source IN ({})), FALSE)",
            literals(&self.identifies)
        )
    }

    /// Returns `true` if the process may lease this message.
    #[cfg(feature = "admin")]
    pub(crate) fn matches(&self, message: &StoredMessage) -> bool {
        let source = &message.source;
        let takes = |name: &String| self.types.contains(&(source.clone(), name.clone()));
        let has_handler =
            self.sources.contains(source) || message.message_type.as_ref().is_some_and(takes);
        self.consumer == message.entry.consumer
            && match message.kind {
                RowKind::Stored(_) | RowKind::Parked(_) => has_handler,
                RowKind::Unidentified(_) => has_handler && self.identifies.contains(source),
                RowKind::Unrouted(..) => self.identifies.contains(source),
            }
    }
}
