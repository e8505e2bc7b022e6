//! Describes what this build reads from each source, for the records of the builds.

use std::time::UNIX_EPOCH;

use inbox_core::__internal::HandlerSpec;
use inbox_core::Place;
use inbox_core::adapter::{Capabilities, Peer};

use super::values::Config;
use crate::db::{BuildRecord, InboxDatabase, RecordedFormat, RecordedPlace, RecordedSubscription};
use crate::settings::{SourceConfig, split_queue};

impl<Db: InboxDatabase> Config<Db> {
    /// Returns a record for each source that names its queues.
    pub(super) fn build_records(&self) -> Vec<BuildRecord> {
        let sources = self.all_sources();
        sources
            .filter_map(|(name, source)| self.build_record(name, source))
            .collect()
    }

    fn build_record(&self, name: &str, source: &SourceConfig) -> Option<BuildRecord> {
        let (broker, format) = (source.broker.as_ref()?, &source.format);
        let queues = Vec::from_iter(broker.queues().iter().map(|it| split_queue(it)));
        let (capabilities, mut subscriptions) = (broker.capabilities(), Vec::new());
        for spec in self.specs().filter(|spec| source.reaches(name, spec)) {
            let all = self.subscription(name, source, &capabilities, &spec);
            subscriptions.extend(spec.on.iter().map(|name| RecordedSubscription {
                message_type: Some((*name).to_owned()),
                ..all.clone()
            }));
            subscriptions.extend(spec.on.is_empty().then_some(all));
        }
        // The order of registration makes no other build.
        subscriptions.sort_by_cached_key(|it| (it.consumer.clone(), it.message_type.clone()));
        (!queues.is_empty()).then(|| BuildRecord {
            source: name.to_owned(),
            queues,
            consumers: self.consumers().into_iter().map(str::to_owned).collect(),
            sources: self.source_names().map(str::to_owned).collect(),
            format: RecordedFormat {
                message_type: format.message_type.as_deref().map(places),
                key: format.key.as_deref().map(places),
                max_decompressed_size: format.max_decompressed_size,
                has_transform: format.has_transform(),
                id_origin: broker.id_origin(),
                unknown: serde_json::Map::new(),
            },
            subscriptions,
            poll_interval: self.settings.poll_interval,
            since: UNIX_EPOCH,
            started: 0,
            unknown: serde_json::Map::new(),
        })
    }

    /// Describes a handler as if it took all types.
    fn subscription(
        &self,
        name: &str,
        source: &SourceConfig,
        capabilities: &Capabilities,
        spec: &HandlerSpec,
    ) -> RecordedSubscription {
        let has_order = !source.is_unordered && capabilities.peer == Peer::Broker;
        let key = spec
            .order_by
            .or(capabilities.orders_by_key.then_some(&Place::KeyProperty));
        RecordedSubscription {
            consumer: spec.consumer.to_owned(),
            message_type: None,
            function: spec.companion.map(|_| spec.name.to_owned()),
            is_stored: spec.is_stored(),
            id: spec
                .id
                .map_or_else(|| places(&source.id_places()), |it| vec![place(it)]),
            scope: source.scope(name).map(str::to_owned),
            tenant: self.tenant_of(source).map(place),
            created_at: spec.created_at.map(place),
            not_before: spec.not_before.map(place),
            key: key.filter(|_| has_order || spec.is_stored()).map(place),
            requires_key: spec.order_by.is_some()
                && !spec.allows_missing_key
                && (has_order || spec.is_stored()),
            unknown: serde_json::Map::new(),
        }
    }
}

/// Returns a place as it will be read back, so that a record equals its stored form.
fn place(place: &Place) -> RecordedPlace {
    String::from(RecordedPlace(place.clone())).into()
}

fn places(all: &[Place]) -> Vec<RecordedPlace> {
    all.iter().map(place).collect()
}
