//! The part of the outbox's record that says which consumers subscribe to each local destination.
//!
//! A process removes nothing from it, because it cannot tell a retired consumer or type from one that another role or
//! version has. Only an operator ends a subscription. The options of a type are those of the last process that started
//! with a handler for it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::unknown::UnknownFields;

/// Stands for every type. No handler's `on` can contain it.
pub(in crate::db) const ANY: &str = "*";

/// The subscribers of each local destination, by its name.
pub(crate) type Destinations = BTreeMap<String, Subscribers>;

/// The subscriptions to one destination, by consumer.
pub(crate) type Subscribers = BTreeMap<String, LocalSubscription>;

/// Everything that a relay must know about a consumer to store its messages.
// Other versions read this from the database, so fields may only be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalSubscription {
    types: BTreeMap<String, LocalOptions>,
    /// The types that the consumer's inbox drops if no handler takes them.
    pub(crate) ignored: BTreeSet<String>,
    pub(crate) has_created_at: bool,
    #[serde(flatten)]
    unknown: UnknownFields,
}

/// The options of the handler that takes a type, and of its inbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalOptions {
    /// Whether a message waits for the earlier ones with its key.
    pub(crate) is_ordered: bool,
    /// Whether a message without a key is a dead letter, as it is for a stored handler with `order_by`.
    pub(crate) needs_key: bool,
    /// The header in which the inbox reads the tenants of a broker's messages.
    pub(crate) tenant_header: Option<String>,
    #[serde(flatten)]
    pub(crate) unknown: UnknownFields,
}

impl LocalSubscription {
    /// Adds the types in a handler's `on` option.
    pub(crate) fn add_types(&mut self, on: &[&str], options: &LocalOptions) {
        let names = on.iter().copied().chain(on.is_empty().then_some(ANY));
        self.types
            .extend(names.map(|name| (name.to_owned(), options.clone())));
    }

    /// Records the subscription of a process that starts.
    ///
    /// A handler without `on` also replaces the options of the named types. Otherwise, the entry of an earlier
    /// version's `on = "Paid"` would hide its `order_by`.
    pub(crate) fn replace_options(&mut self, own: &Self) {
        for (name, recorded) in &mut self.types {
            if let Some(options) = own.options(Some(name)) {
                *recorded = LocalOptions {
                    unknown: std::mem::take(&mut recorded.unknown),
                    ..options.clone()
                };
            }
        }
        self.has_created_at = own.has_created_at;
        self.add_missing(own);
    }

    /// Records the subscription of a process that is already running. It replaces no options, or two versions would
    /// undo each other's changes throughout a deploy.
    pub(crate) fn add_missing(&mut self, own: &Self) {
        for (name, options) in &own.types {
            self.types
                .entry(name.clone())
                .or_insert_with(|| options.clone());
        }
        self.ignored.extend(own.ignored.iter().cloned());
        // The creation time decides which table has a message's claim. An old version that restarts during a deploy
        // must not leave it turned off, or a later copy would miss that claim once the consumer is partitioned.
        self.has_created_at |= own.has_created_at;
    }

    /// Returns the recorded type that selects a message, which is its own or `*`.
    pub(crate) fn selecting<'n>(&self, type_name: Option<&'n str>) -> Option<&'n str> {
        let mut names = type_name.into_iter().chain([ANY]);
        names.find(|name| self.types.contains_key(*name))
    }

    /// Returns the options for a message of this type, or `None` if the consumer does not take it.
    pub(crate) fn options(&self, type_name: Option<&str>) -> Option<&LocalOptions> {
        self.types.get(self.selecting(type_name)?)
    }

    /// Stops taking a type, or else ignoring it. Returns `false` if it was not recorded.
    pub(crate) fn remove_type(&mut self, name: &str) -> bool {
        self.types.remove(name).is_some() || self.ignored.remove(name)
    }

    pub(crate) fn has_types(&self) -> bool {
        !self.types.is_empty()
    }
}
