//! Adapts an application's configuration for the test kit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::__private::StatementFault;
use inbox_core::{Capabilities, Peer, Place, Tables};

use super::builder::InboxBuilder;
use super::values::Config;
use crate::brokers::{MemoryBroker, MemorySource};
use crate::db::InboxDatabase;
use crate::settings::Durability;

impl<Db: InboxDatabase> InboxBuilder<Db> {
    /// Keeps the handlers, but uses tables with `prefix` and replaces each source with a queue of `broker`.
    pub(crate) fn for_test(
        mut self,
        prefix: &str,
        broker: &MemoryBroker,
        fault: Arc<StatementFault>,
    ) -> (Self, Tables) {
        let config = &mut self.config;
        if config.sources.is_empty() {
            invent_sources(config, broker);
        } else {
            replace_sources(config, broker);
        }
        config.tables = config.tables.clone().prefix(prefix);
        for (_, format) in &mut config.formats {
            format.max_hold = None;
        }
        config.migrate = true;
        config.broker_name = None;
        config.durability = Durability::primary();
        config.settings.retention.purge = None;
        config.settings.retention.partitions = None;
        config.fault = Some(fault);
        let settings = &mut config.settings;
        // Parks every retry in the database, where the kit can advance its time.
        settings.retry.max_delay_in_memory = Duration::from_millis(1);
        // A lease that a crashed process requested may be granted after the kit has expired the others.
        settings.lease = Duration::from_secs(5);
        settings.breaker = None;
        settings.listen_notify = false;
        settings.report_interval = None;
        let tables = config.tables.clone();
        (self, tables)
    }
}

/// Adds a source for each name in a handler's `from`, and for each format.
fn invent_sources<Db: InboxDatabase>(config: &mut Config<Db>, broker: &MemoryBroker) {
    let named = config.specs().flat_map(|spec| spec.from);
    let mut names = BTreeSet::from_iter(named.map(|name| (*name).to_owned()));
    names.extend(config.source_names().map(str::to_owned));
    if names.is_empty() {
        names.insert("test".to_owned());
    }
    for name in &names {
        config.sources.push((
            name.clone(),
            Box::new(queue(broker, name, &Capabilities::new())),
        ));
    }
    config.shared_id_spaces.push(names);
}

/// Each replacement reads ids like the real source. API endpoints stay, because tests call them through their router.
fn replace_sources<Db: InboxDatabase>(config: &mut Config<Db>, broker: &MemoryBroker) {
    for (name, mut source) in std::mem::take(&mut config.sources) {
        let real = source.capabilities();
        if real.peer != Peer::Client {
            let scope = config.scope_of(&name, Some(&*source));
            config
                .id_scopes
                .extend(scope.map(|scope| (name.clone(), scope)));
            // A publisher would have put `Envelope::id` into one of those places.
            let places = source.id_places().into_iter().chain([Place::IdProperty]);
            source = Box::new(queue(broker, &name, &real).with_id_places(places.collect()));
        }
        config.sources.push((name, source));
    }
    let only_formats = config.all_sources().filter(|(name, source)| {
        source.is_none() && config.specs().any(|spec| spec.from.contains(name))
    });
    for name in Vec::from_iter(only_formats.map(|(name, _)| name.to_owned())) {
        let source = queue(broker, &name, &Capabilities::new());
        config.sources.push((name, Box::new(source)));
    }
}

fn queue(broker: &MemoryBroker, name: &str, real: &Capabilities) -> MemorySource {
    let without_delays = Capabilities::new()
        .counts_nacks(false)
        .orders_by_key(real.orders_by_key)
        .redelivers_in_order(true)
        .retries_vary(real.retries_vary);
    broker.queue(name).with_capabilities(without_delays)
}
