//! Adapts an application's configuration for the test kit.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::__internal::StatementFault;
use inbox_core::Place;
use inbox_core::adapter::{Capabilities, Source};
use inbox_core::schema::Tables;

use super::methods::InboxBuilder;
use super::values::Config;
use crate::brokers::memory::{MemoryBroker, MemorySource};
use crate::db::InboxDatabase;
use crate::settings::{Durability, SourceConfig};

impl<Db: InboxDatabase> InboxBuilder<Db> {
    /// Returns the application's sources, by name.
    pub(crate) fn real_sources(&self) -> HashMap<String, Arc<dyn Source>> {
        let sources = self.config.all_sources();
        sources
            .filter_map(|(name, source)| Some((name.to_owned(), source.broker.clone()?)))
            .collect()
    }

    /// Keeps the handlers, but uses tables with `prefix` and replaces each source with a queue of `broker`.
    pub(crate) fn for_test(
        mut self,
        prefix: &str,
        broker: &MemoryBroker,
        fault: Arc<StatementFault>,
    ) -> (Self, Tables) {
        let config = &mut self.config;
        if !config.has_broker() {
            invent_sources(config);
        }
        replace_sources(config, broker);
        config.tables = config.tables.clone().prefix(prefix);
        config.migrate = true;
        config.has_separate_tables = true;
        config.checks_broker = false;
        config.durability = Some(Durability::primary());
        config.settings.retention.purge = None;
        config.settings.retention.partitions = None;
        config.fault = Some(fault);
        let settings = &mut config.settings;
        // Parks every retry in the database, where the kit can advance its time.
        settings.retry.max_delay_in_memory = Duration::from_millis(1);
        // A lease that a crashed process requested may be granted after the kit has expired the others.
        settings.lease = Duration::from_secs(5);
        settings.listen_notify = false;
        settings.report_interval = None;
        let tables = config.tables.clone();
        (self.circuit_breaker(None), tables)
    }
}

/// Adds a source for each unknown name in a handler's `from`.
fn invent_sources<Db: InboxDatabase>(config: &mut Config<Db>) {
    let mut names = BTreeSet::from_iter(config.specs().flat_map(|spec| spec.from).copied());
    if names.is_empty() && config.sources.is_empty() {
        names.insert("test");
    }
    for name in names {
        if config.sources.iter().all(|(known, _)| known != name) {
            config
                .sources
                .push((name.to_owned(), SourceConfig::without_broker()));
        }
    }
    let unscoped = config
        .all_sources()
        .filter(|(name, source)| source.scope(name).is_none());
    let unscoped = unscoped.map(|(name, _)| name.to_owned()).collect();
    config.shared_id_spaces.push(unscoped);
}

/// Each replacement reads ids like the real source.
fn replace_sources<Db: InboxDatabase>(config: &mut Config<Db>, broker: &MemoryBroker) {
    let specs = Vec::from_iter(config.specs());
    for (name, source) in &mut config.sources {
        let real = match &source.broker {
            Some(real) => real.capabilities(),
            None if specs.iter().any(|spec| source.reaches(name, spec)) => {
                Capabilities::new().has_broker_ids(source.has_broker_ids())
            }
            None => continue,
        };
        // A publisher would have put `Envelope::id` into one of those places.
        let mut places = source.id_places();
        if !places.contains(&Place::IdProperty) {
            places.push(Place::IdProperty);
        }
        source.scope = Some(source.scope(name).map(str::to_owned));
        source.broker = Some(Arc::new(queue(broker, name, &real).with_id_places(places)));
        source.format.max_hold = None;
    }
}

fn queue(broker: &MemoryBroker, name: &str, real: &Capabilities) -> MemorySource {
    let without_delays = Capabilities::new()
        .counts_nacks(false)
        .has_broker_ids(real.has_broker_ids)
        .has_fallback_type(real.has_fallback_type)
        .orders_by_key(real.orders_by_key)
        .redelivers_in_order(true)
        .retries_vary(real.retries_vary);
    broker.queue(name).with_capabilities(without_delays)
}
