//! The part of the outbox's record that says which consumers subscribe to each local destination.
//!
//! A process only adds to it, because it cannot tell a retired consumer or type from one that another role or version
//! has. Only an operator ends a subscription.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Stands for every type. No handler's `on` can contain it.
const ANY: &str = "*";

/// The subscribers of each local destination, by its name.
pub(crate) type Destinations = BTreeMap<String, Subscribers>;

/// The subscriptions to one destination, by consumer.
pub(crate) type Subscribers = BTreeMap<String, LocalSubscription>;

/// Everything that a relay must know about a consumer to store its messages.
// Other versions read this from the database, so fields may only be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalSubscription {
    types: BTreeSet<String>,
    /// Those of the types whose handler has `order_by`.
    ordered: BTreeSet<String>,
    /// The types that the consumer's inbox drops if no handler takes them.
    pub(crate) ignored: BTreeSet<String>,
    pub(crate) has_created_at: bool,
    pub(crate) dead_letters_collisions: bool,
}

impl LocalSubscription {
    /// Adds the types in a handler's `on` option.
    pub(crate) fn add_types(&mut self, on: &[&str], is_ordered: bool) {
        let names = on.iter().copied().chain(on.is_empty().then_some(ANY));
        let names = names.map(str::to_owned);
        if is_ordered {
            self.ordered.extend(names.clone());
        }
        self.types.extend(names);
    }

    /// Adds the subscription of another process.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.types.extend(other.types.iter().cloned());
        self.ordered.extend(other.ordered.iter().cloned());
        self.ignored.extend(other.ignored.iter().cloned());
        self.has_created_at |= other.has_created_at;
        self.dead_letters_collisions |= other.dead_letters_collisions;
    }

    /// Returns the recorded type that selects a message, which is its own or `*`.
    pub(crate) fn selecting(&self, type_name: Option<&str>) -> Option<&str> {
        let mut names = type_name.into_iter().chain([ANY]);
        names
            .find_map(|name| self.types.get(name))
            .map(String::as_str)
    }

    /// Returns `true` if a message of this type waits for the earlier ones with its key.
    pub(crate) fn orders(&self, type_name: Option<&str>) -> bool {
        self.selecting(type_name)
            .is_some_and(|name| self.ordered.contains(name))
    }

    /// Stops taking a type, or else ignoring it. Returns `false` if it was not recorded.
    pub(crate) fn remove_type(&mut self, name: &str) -> bool {
        self.ordered.remove(name);
        self.types.remove(name) || self.ignored.remove(name)
    }

    pub(crate) fn has_types(&self) -> bool {
        !self.types.is_empty()
    }
}
