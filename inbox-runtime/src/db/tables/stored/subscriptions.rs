//! Decides which of a consumer's rows a process may lease. It leaves the others untouched, for another version.
//!
//! A row is routed once, and belongs to one consumer. A process leases it only if it declares the row's source and has
//! a handler for its type.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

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
    /// Returns the condition that the process may lease a row of one of these consumers. PostgreSQL's `lease` repeats
    /// it.
    ///
    /// Names are compared joined together, so that only the lists grow with the number of consumers.
    pub(super) fn condition<Db: Dialect>(all: &[Self]) -> String {
        const SEPARATOR: &str = "\u{1f}";
        let is_listed = |columns: &[&str], rows: Vec<String>| {
            let separator = Db::text_literal(SEPARATOR);
            let parts = Vec::from_iter(columns.iter().flat_map(|column| [&*separator, column]));
            let literals = list(rows, |row| Db::text_literal(&row));
            format!("{} IN ({literals})", Db::concat(&parts[1..]))
        };
        let (mut sources, mut types, mut identifies) = (Vec::new(), Vec::new(), Vec::new());
        for one in all {
            let joined = |name: &String| [&*one.consumer, name].join(SEPARATOR);
            sources.extend(one.sources.iter().map(joined));
            identifies.extend(one.identifies.iter().map(joined));
            let with_type = |(source, name): &(_, String)| joined(source) + SEPARATOR + name;
            types.extend(one.types.iter().map(with_type));
        }
        // COALESCE hides the condition from the planner, which would expect few matches and sort the whole backlog.
        format!(
            "COALESCE(({} OR {} OR recipients IS NOT NULL) AND (message_id IS NOT NULL OR {}), FALSE)",
            is_listed(&["consumer_name", "source"], sources),
            is_listed(&["consumer_name", "source", "message_type"], types),
            is_listed(&["consumer_name", "source"], identifies),
        )
    }
}
