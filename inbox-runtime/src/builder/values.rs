//! The builder's values, and the defaults that are derived from them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::__internal::{HandlerOn, HandlerSpec, Hooks, StateMap, StatementFault};
use inbox_core::Place;
use inbox_core::adapter::Publisher;
use inbox_core::extract::Requirements;
use inbox_core::middleware::Middleware;
use inbox_core::outbox::TENANT_ID;
use inbox_core::schema::Tables;
use indexmap::IndexMap;
use sqlx::Pool;

use crate::context::Classifiers;
use crate::context::SessionLimits;
use crate::db::InboxDatabase;
use crate::observe::{FailPointHook, Traces};
use crate::registry::DatabaseRisks;
use crate::settings::{DIRECT, Durability, Rate, Settings, SourceConfig};

const DEFAULT_PREFETCH_PER_WORKER: usize = 32;

const DEFAULT_CALLS_IN_FLIGHT: usize = 16;

const MAX_DEFAULT_PREFETCH: usize = 4096;

/// Applies loaded settings to the options of a handler.
type SpecOverride = Box<dyn Fn(&mut HandlerSpec) + Send + Sync>;

pub(super) struct Config<Db: InboxDatabase> {
    pub(super) settings: Settings,
    /// Whether the circuit breaker was explicitly enabled or disabled.
    pub(super) is_breaker_chosen: bool,
    /// `None` unless the application has stated one.
    pub(super) durability: Option<Durability>,
    pub(super) pool: Pool<Db>,
    pub(super) sources: Vec<(String, SourceConfig)>,
    pub(super) tenant: Option<Place>,
    pub(super) shared_id_spaces: Vec<BTreeSet<String>>,
    pub(super) handlers: Vec<Candidate<Db>>,
    pub(super) middleware: Vec<Arc<dyn Middleware<Db>>>,
    pub(super) classifiers: Classifiers,
    pub(super) propagated_headers: Vec<String>,
    /// The checks reject more than one.
    pub(super) publishers: Vec<Arc<dyn Publisher>>,
    /// Whether the outbox must belong to the publisher's broker. The test kit sends nothing to it.
    pub(super) checks_broker: bool,
    pub(super) broker_name: Option<String>,
    pub(super) state: StateMap,
    pub(super) repeated_state: Vec<&'static str>,
    pub(super) ignored: BTreeSet<String>,
    pub(super) tables: Tables,
    pub(super) migrate: bool,
    /// Whether other inbox tables may have this build's consumers and queues.
    pub(super) has_separate_tables: bool,
    /// `None` selects the namespace in the database.
    pub(super) namespace: Option<String>,
    pub(super) concurrency: Option<usize>,
    pub(super) consumer_concurrency: IndexMap<String, usize>,
    pub(super) calls_in_flight: IndexMap<String, usize>,
    pub(super) rate_limits: IndexMap<String, Rate>,
    /// The names of those that the code declares, rather than loaded settings.
    pub(super) declared_rate_limits: BTreeSet<String>,
    pub(super) consumer_settings: Vec<(String, SpecOverride)>,
    pub(super) prefetch: Option<usize>,
    /// From loaded settings, which override each source's own value.
    pub(super) redelivery_windows: IndexMap<String, Duration>,
    pub(super) traces: Traces,
    pub(super) hook: FailPointHook,
    pub(super) fault: Option<Arc<StatementFault>>,
}

/// A registered handler that has not been validated yet.
pub(super) struct Candidate<Db: InboxDatabase> {
    pub(super) spec: HandlerSpec,
    pub(super) requirements: Requirements,
    pub(super) handler: Box<dyn HandlerOn<Db>>,
    pub(super) hooks: Hooks<Db>,
}

impl<Db: InboxDatabase> Config<Db> {
    pub(super) fn new(pool: Pool<Db>) -> Self {
        Self {
            settings: Settings::default(),
            is_breaker_chosen: false,
            durability: None,
            pool,
            sources: Vec::new(),
            tenant: None,
            shared_id_spaces: Vec::new(),
            handlers: Vec::new(),
            middleware: Vec::new(),
            classifiers: Classifiers::default(),
            propagated_headers: Vec::new(),
            publishers: Vec::new(),
            checks_broker: true,
            broker_name: None,
            state: StateMap::new(),
            repeated_state: Vec::new(),
            ignored: BTreeSet::new(),
            tables: Tables::default(),
            migrate: false,
            has_separate_tables: false,
            namespace: None,
            concurrency: None,
            consumer_concurrency: IndexMap::new(),
            calls_in_flight: IndexMap::new(),
            rate_limits: IndexMap::new(),
            declared_rate_limits: BTreeSet::new(),
            consumer_settings: Vec::new(),
            prefetch: None,
            redelivery_windows: IndexMap::new(),
            traces: Traces::default(),
            hook: FailPointHook::default(),
            fault: None,
        }
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = HandlerSpec> {
        self.handlers.iter().map(|candidate| candidate.spec)
    }

    /// Returns every source. An inbox that declares none has the source `direct`, if `process` can run a handler.
    pub(super) fn all_sources(&self) -> impl Iterator<Item = (&str, &SourceConfig)> {
        static DEFAULT: SourceConfig = SourceConfig::without_broker();
        let has_default = self.sources.is_empty()
            && self
                .specs()
                .any(|spec| identifies_for(&spec, DIRECT, &DEFAULT));
        let declared = self
            .sources
            .iter()
            .map(|(name, source)| (name.as_str(), source));
        declared.chain(has_default.then_some((DIRECT, &DEFAULT)))
    }

    /// Declares the source `direct` if it is implied, so that it stays when the handlers are moved out.
    pub(super) fn with_default_source(mut self) -> Self {
        let sources = self
            .all_sources()
            .map(|(name, source)| (name.to_owned(), source.clone()));
        self.sources = sources.collect();
        self
    }

    /// Returns `true` if this process receives messages itself.
    pub(super) fn has_broker(&self) -> bool {
        self.all_sources()
            .any(|(_, source)| source.broker.is_some())
    }

    /// Returns the place of a source's tenants, if it has any.
    pub(super) fn tenant_of<'a>(&'a self, source: &'a SourceConfig) -> Option<&'a Place> {
        static OF_LOCAL: Place = Place::header(TENANT_ID);
        if source.is_local {
            return Some(&OF_LOCAL);
        }
        source.tenant.as_ref().unwrap_or(&self.tenant).as_ref()
    }

    /// Returns the window that the application has declared for a source.
    pub(super) fn redelivery_window_of(
        &self,
        name: &str,
        source: &SourceConfig,
    ) -> Option<Duration> {
        self.redelivery_windows
            .get(name)
            .copied()
            .or(source.redelivery_window)
    }

    /// Returns the header that tenants are read from, in which published messages inherit theirs.
    pub(super) fn tenant_header(&self) -> Option<String> {
        match &self.tenant {
            Some(Place::Header(name)) => Some(name.to_string()),
            _ => None,
        }
    }

    pub(super) fn source_names(&self) -> impl Iterator<Item = &str> {
        self.all_sources().map(|(name, _)| name)
    }

    pub(super) fn has_source(&self, name: &str) -> bool {
        self.source_names().any(|source| source == name)
    }

    pub(super) fn has_relay(&self) -> bool {
        !self.publishers.is_empty() || self.all_sources().any(|(_, source)| source.is_local)
    }

    /// Returns `true` for a service that only sends.
    pub(super) fn is_relay_only(&self) -> bool {
        self.has_relay() && self.handlers.is_empty() && !self.has_broker()
    }

    pub(super) fn durability(&self) -> Durability {
        self.durability.clone().unwrap_or_default()
    }

    pub(super) const fn risks(&self) -> DatabaseRisks {
        DatabaseRisks {
            has_durability: self.durability.is_some(),
        }
    }

    pub(super) fn max_timeout(&self) -> Duration {
        self.specs()
            .map(|spec| spec.timeout)
            .max()
            .unwrap_or_default()
    }

    pub(super) fn concurrency(&self) -> usize {
        self.concurrency.or(Db::MAX_CONCURRENCY).unwrap_or(4)
    }

    /// Returns the tasks that each need a connection, in addition to the workers.
    pub(super) fn background_tasks(&self) -> Vec<&'static str> {
        let mut tasks = Vec::new();
        if self.specs().any(|spec| spec.is_stored()) {
            tasks.extend(["storing", "leases"]);
        }
        if self.has_relay() {
            tasks.push("the relay");
        }
        tasks.push("maintenance");
        tasks
    }

    /// Gives steps and `process` half of the pool's spare connections, and leaves the others to the application.
    pub(super) fn session_limits(&self) -> SessionLimits {
        let available = Db::pool_size(&self.pool).saturating_sub(self.background_tasks().len());
        // The pool of an inbox that only relays need not have room for workers.
        let workers = self.concurrency().min(available).max(1);
        let spare = available.saturating_sub(workers);
        let total = Db::MAX_CONCURRENCY.unwrap_or(workers + spare.div_ceil(2));
        let for_steps = usize::from(self.specs().any(|spec| spec.has_steps));
        SessionLimits {
            workers,
            handlers: workers.max(total - for_steps),
            total,
        }
    }

    /// Returns the distinct consumer names, sorted.
    pub(super) fn consumers(&self) -> Vec<&'static str> {
        let names: BTreeSet<_> = self.specs().map(|spec| spec.consumer).collect();
        names.into_iter().collect()
    }

    /// Returns `true` if any handler of the consumer is stored.
    pub(super) fn is_stored(&self, consumer: &str) -> bool {
        self.specs()
            .any(|spec| spec.consumer == consumer && spec.is_stored())
    }

    /// Returns how many workers all stored consumers may use together.
    ///
    /// They leave one for the inline consumers, whose messages are still unacknowledged.
    pub(super) fn stored_workers(&self) -> usize {
        let mut inline = self.specs().filter(|spec| !spec.is_stored());
        let has_inline = inline.any(|spec| !self.is_stored(spec.consumer));
        self.concurrency().saturating_sub(has_inline.into()).max(1)
    }

    /// Defaults to one less than the workers that the consumer shares with others, so that it cannot stall them.
    pub(super) fn workers_of(&self, consumer: &str) -> usize {
        let others = || self.specs().filter(|spec| spec.consumer != consumer);
        let shared = match self.is_stored(consumer) && others().any(|spec| spec.is_stored()) {
            true => self.stored_workers(),
            false => self.concurrency(),
        };
        let has_others = others().next().is_some();
        let by_default = shared.saturating_sub(has_others.into()).max(1);
        self.consumer_concurrency
            .get(consumer)
            .map_or(by_default, |workers| *workers)
    }

    /// Returns the limit on calls that a handler counts toward, or `None` if it runs on the ordinary workers.
    pub(super) fn calls_of(&self, spec: &HandlerSpec) -> Option<usize> {
        // The application may have limited its workers to keep messages in order, or to protect a service.
        let is_limited =
            self.concurrency.is_some() || self.consumer_concurrency.contains_key(spec.consumer);
        let by_default = (!is_limited).then_some(DEFAULT_CALLS_IN_FLIGHT);
        let chosen = self.calls_in_flight.get(spec.consumer).copied();
        chosen.or(by_default).filter(|_| spec.has_steps)
    }

    /// Returns the highest limit on calls among `handlers`, or zero if they have none.
    pub(super) fn max_calls(&self, handlers: impl IntoIterator<Item = HandlerSpec>) -> usize {
        let limits = handlers.into_iter().filter_map(|spec| self.calls_of(&spec));
        limits.max().unwrap_or(0)
    }

    /// Defaults to at least two full groups for each worker, and two messages for each call of `handlers`.
    pub(super) fn prefetch(&self, handlers: impl IntoIterator<Item = HandlerSpec>) -> usize {
        self.prefetch.unwrap_or_else(|| {
            let per_worker = self
                .specs()
                .filter_map(|spec| {
                    spec.batch
                        .map(|batch| batch.max)
                        .or(spec.messages_per_transaction)
                })
                .map(|group| group.saturating_mul(2))
                .fold(DEFAULT_PREFETCH_PER_WORKER, usize::max);
            per_worker
                .saturating_mul(self.concurrency())
                .min(MAX_DEFAULT_PREFETCH.max(per_worker))
                .max(self.max_calls(handlers).saturating_mul(2))
        })
    }
}

/// Returns `true` if new messages of the source `name` can reach a handler. `process` cannot feed a stored one.
pub(super) fn identifies_for(spec: &HandlerSpec, name: &str, source: &SourceConfig) -> bool {
    source.reaches(name, spec) && (source.broker.is_some() || source.is_local || !spec.is_stored())
}
