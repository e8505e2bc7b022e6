//! Derives the routing table from the configuration.

use std::collections::BTreeSet;

use inbox_core::__internal::HandlerSpec;

use super::values::{Config, identifies_for};
use crate::db::InboxDatabase;
use crate::settings::{IdRule, RoutingEntry, Subscription};

impl<Db: InboxDatabase> Config<Db> {
    pub(super) fn routing_table(&self) -> BTreeSet<RoutingEntry> {
        self.specs()
            .flat_map(|spec| self.routing_entries(&spec))
            .collect()
    }

    /// Returns one entry for each combination of a source and a type that a handler takes.
    pub(super) fn routing_entries(&self, spec: &HandlerSpec) -> Vec<RoutingEntry> {
        let mut sources = Vec::new();
        for (name, source) in self.all_sources() {
            if identifies_for(spec, name, source) {
                let rule = IdRule::new(spec, name, source, self.tenant_of(source));
                sources.push((Some(name.to_owned()), Some(rule)));
            }
        }
        if sources.is_empty() {
            sources.extend(names_or_any(spec.from).map(|name| (name, None)));
        }
        let mut entries = Vec::new();
        for (source, id_rule) in sources {
            entries.extend(names_or_any(spec.on).map(|message_type| RoutingEntry {
                subscription: Subscription {
                    consumer: spec.consumer.to_owned(),
                    source: source.clone(),
                    message_type,
                },
                id_rule: id_rule.clone(),
            }));
        }
        entries
    }
}

fn names_or_any(names: &[&str]) -> impl Iterator<Item = Option<String>> {
    let named = names.iter().map(|name| Some((*name).to_owned()));
    named.chain(names.is_empty().then_some(None))
}
