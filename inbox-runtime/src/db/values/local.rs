//! The part of the outbox's record that says which destinations are local, and who consumes them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The lifetime of a recorded type. Processes renew theirs every minute, and the rest allows for delays.
const LIFETIME_MINUTES: u64 = 3;

/// Stands for every type.
const ANY: &str = "*";

/// The destinations that are or were local, by name.
pub(crate) type Destinations = BTreeMap<String, Destination>;

// Other versions read this from the database, so fields may only be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Destination {
    /// `false` after a move to the broker. The consumers stay up to date, so that moving back skips none.
    pub(crate) is_local: bool,
    pub(crate) consumers: BTreeMap<String, TakenTypes>,
}

/// The message types that the running versions of a consumer take, each with the minute of its last renewal.
///
/// A service often ships a new type together with its handler, so an older version must not decline it. The types
/// expire, or the messages of a type that the consumer has dropped would wait forever.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TakenTypes(BTreeMap<String, u64>);

impl TakenTypes {
    /// Adds the types in a handler's `on` option, without a renewal.
    pub(crate) fn add(&mut self, on: &[&str]) {
        let names = on.iter().copied().chain(on.is_empty().then_some(ANY));
        self.0.extend(names.map(|name| (name.to_owned(), 0)));
    }

    /// Adds or renews the types of a running process.
    pub(crate) fn renew(&mut self, own: &Self, minute: u64) {
        self.0
            .extend(own.0.keys().map(|name| (name.clone(), minute)));
    }

    /// Returns `true` if every type in `other` was recorded at some time.
    pub(crate) fn has_recorded(&self, other: &Self) -> bool {
        other.0.keys().all(|name| self.0.contains_key(name))
    }

    pub(crate) fn takes(&self, type_name: Option<&str>, minute: u64) -> bool {
        let names = type_name.into_iter().chain([ANY]);
        let renewed = names.filter_map(|name| self.0.get(name)).max();
        renewed.is_some_and(|at| at.abs_diff(minute) <= LIFETIME_MINUTES)
    }
}
