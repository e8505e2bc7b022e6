//! Assembles an inbox from a validated configuration.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::{Arc, Once};
use std::time::Duration;

use inbox_core::__internal::{ConsumerName, Isolation};
use inbox_core::adapter::{BrokerInfo, Capabilities, Peer};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::values::{Candidate, Config, identifies_for};
use crate::barrier::Barrier;
#[cfg(feature = "webhooks")]
use crate::brokers::webhooks::Webhook;
use crate::context::{Context, Exclusive, RateLimits, Sessions, StepWriters};
use crate::db::{Begin, IDLE_MARGIN, InboxDatabase, MAX_LOCK_WAIT, SessionConfig, Subscriptions};
use crate::direct::Processor;
use crate::dispatch::{Breakers, Dispatcher, DueLane, DueRows, DueWork, Job, Queue};
use crate::inbox::Inbox;
use crate::maintenance::Purge;
use crate::observe::{
    Ages, Alerts, BacklogTracker, Clock, ConditionTracker, Counters, Monitor, Rejections,
    SourceMeters, SourceTracker, Subject, Workers,
};
use crate::outbox::Relay;
use crate::process::{Attempts, Registered, Sharing, Turnstiles};
use crate::registry::ConsumerRecords;
use crate::reports::Reporter;
use crate::routing::{Builds, Route, Subscriber};
use crate::settings::{SourceConfig, SubscriptionCounter};
use crate::sources::{BrokerReceiver, Positions, SourceChecks, Start};
use crate::stored::Poller;

/// The claim timeout when all other workers are waiting.
const SHORT_CLAIM_TIMEOUT: Duration = Duration::from_millis(50);

/// The number of reports for which a nacked message stays overdue after it should have failed again.
const NACK_MARGIN: u32 = 12;

/// `inspected` has an entry for each source. Returns `None` only for values that the checks reject.
pub(super) fn assemble<Db: InboxDatabase>(
    mut config: Config<Db>,
    session_config: SessionConfig<Db>,
    pool_isolation: Isolation,
    clock: Clock,
    inspected: Vec<(BrokerInfo, SourceChecks)>,
) -> Option<Inbox<Db>> {
    let concurrency = NonZeroUsize::new(config.concurrency())?;
    let session_limits = config.session_limits();
    let consumers = config.consumers();
    let (has_relay, has_publisher) = (config.has_relay(), !config.publishers.is_empty());
    let entries = config.specs().flat_map(|spec| {
        let entries = config.routing_entries(&spec).into_iter();
        entries.map(move |entry| (spec, entry))
    });
    let own_builds = config.build_records();
    let records = ConsumerRecords::new(
        entries.collect(),
        own_builds.clone(),
        &config.settings.retention,
        &config.durability().required(),
        has_publisher,
    );
    let (alerts, risks) = (Alerts::default(), config.risks());
    let standbys = config.durability().required();
    let due = due_work(&config);
    let queue = queue(&config, &due);
    let (to_store, arrivals) = mpsc::unbounded_channel();
    let hooked = config
        .handlers
        .iter()
        .filter(|it| it.hooks.dead_letter.is_some());
    let hooked = Vec::from_iter(hooked.map(|it| it.spec.consumer));
    // A consumer's workers depend on the other handlers, which are about to be moved out.
    let shares = Vec::from_iter(consumers.iter().map(|name| {
        let workers = config.workers_of(name);
        (workers, Arc::new(Semaphore::new(workers)))
    }));
    let candidates = std::mem::take(&mut config.handlers).into_iter();
    let subscribers = candidates.enumerate().map(|(number, mut candidate)| {
        candidate.spec.isolation.get_or_insert(pool_isolation);
        register(
            &config, &consumers, &hooked, &alerts, number, candidate, &shares,
        )
    });
    let subscribers: Vec<_> = subscribers.collect::<Option<_>>()?;
    let handlers = Vec::from_iter(subscribers.iter().map(|it| Arc::clone(&it.handler)));
    let route_of = |(name, source)| route(&config, name, source, &subscribers, &alerts);
    let mut routes = Vec::from_iter(config.all_sources().map(route_of));
    for (route, (name, source)) in routes.iter_mut().zip(config.all_sources()) {
        let (mut own, siblings): (Vec<_>, _) =
            own_builds.iter().cloned().partition(|it| it.source == name);
        let builds = own.pop().zip(source.broker.clone());
        route.builds = builds.map(|(own, broker)| Arc::new(Builds::new(own, siblings, broker)));
    }
    let builds = Vec::from_iter(routes.iter().filter_map(|it| it.builds.clone()));
    let accepts_failovers = config
        .durability
        .as_ref()
        .is_some_and(|it| !it.has_standbys());
    let has_brokers = config.all_sources().map(|(_, it)| it.broker.is_some());
    let breakers = Breakers::new(
        config.settings.breaker,
        &subscribers,
        routes.iter().cloned().zip(has_brokers),
    );
    let mut receivers = Vec::new();
    let sources = std::mem::take(&mut config.sources).into_iter();
    for (((_, source), (info, checks)), route) in sources.zip(inspected).zip(&mut routes) {
        let Some(source) = source.broker else {
            continue;
        };
        route.capabilities = info.capabilities;
        let rejections = Arc::<Rejections>::default();
        // Only a webhook rejects requests, so this is no part of `Source`.
        #[cfg(feature = "webhooks")]
        if let Some(webhook) = (&*source as &dyn std::any::Any).downcast_ref::<Webhook>() {
            let (name, rejections) = (route.source.clone(), Arc::clone(&rejections));
            webhook.on_rejected(move |status| rejections.record(&name, status));
        }
        receivers.push(BrokerReceiver {
            tracker: Arc::new(SourceTracker {
                health: ConditionTracker::of_source(&alerts, &route.source),
                meters: SourceMeters::new(&route.source, route.system),
                backlog: BacklogTracker::default(),
                received: 0.into(),
                rejections,
            }),
            source,
            route: route.clone(),
            checks,
            positions: Arc::new(Positions::new(accepts_failovers)),
            start: Start::default(),
        });
    }
    let stop = CancellationToken::new();
    let publisher = config.publishers.pop();
    let relay =
        has_relay.then(|| Relay::new(publisher, &config.tables, config.traces.clone(), &alerts));
    let (session_config, abort) = (Arc::new(session_config), CancellationToken::new());
    let monitor = monitor(
        &handlers,
        &routes,
        &receivers,
        relay.as_ref(),
        alerts.clone(),
        stop.clone(),
    );
    let cx = Arc::new_cyclic(|this| Context {
        this: this.clone(),
        after_commit: TaskTracker::new(),
        barrier: Barrier::new(
            standbys,
            config.pool.clone(),
            Arc::clone(&session_config),
            alerts,
            abort.clone(),
        ),
        settings: config.settings,
        concurrency,
        state: config.state,
        classifiers: config.classifiers,
        propagated_headers: config.propagated_headers,
        rate_limits: RateLimits::new(config.rate_limits),
        steps: StepWriters::default(),
        sessions: Sessions::new(
            config.pool.clone(),
            Arc::clone(&session_config),
            session_limits,
        ),
        pool: config.pool,
        begin: Begin {
            isolation: Isolation::ReadCommitted,
            lock_timeout: config.settings.claim_timeout.min(MAX_LOCK_WAIT),
            idle_timeout: IDLE_MARGIN,
        },
        session_config,
        exclusive: [Exclusive::default(), Exclusive::default()],
        published: Notify::new(),
        without_publisher: (!has_publisher).then(Once::new),
        monitor,
        clock,
        traces: config.traces,
        hook: config.hook,
        stop,
        abort,
    });
    let interval = cx.settings.report_interval;
    let reporter = interval.map(|interval| {
        Reporter::new(
            Arc::clone(&cx),
            interval,
            handlers.clone(),
            due.subscriptions(),
            builds.clone(),
            receivers
                .iter()
                .filter_map(|it| Some((it.route.source.clone(), it.source.queue_name()?)))
                .collect(),
            receivers
                .iter()
                .filter(|it| it.source.capabilities().peer == Peer::Sender)
                .map(|it| it.route.source.clone())
                .collect(),
        )
    });
    let purge = cx.settings.retention.purge.map(|policy| Purge {
        cx: Arc::clone(&cx),
        policy,
    });
    let dispatcher = Arc::new(Dispatcher::new(
        Arc::clone(&cx),
        queue,
        to_store,
        due,
        breakers,
    ));
    Some(Inbox {
        poller: Some(Poller::new(Arc::clone(&dispatcher), builds)),
        processor: Processor::new(Arc::clone(&dispatcher), &routes, handlers.clone()),
        dispatcher,
        cx,
        receivers,
        handlers,
        arrivals,
        relay,
        purge,
        records,
        risks,
        reporter,
    })
}

fn route<Db: InboxDatabase>(
    config: &Config<Db>,
    name: &str,
    source: &SourceConfig,
    all: &[Arc<Subscriber<Db>>],
    alerts: &Alerts,
) -> Route<Db> {
    let listening = all
        .iter()
        .filter(|it| source.reaches(name, &it.handler.spec));
    let subscribers = Vec::from_iter(listening.cloned());
    let specs = || all.iter().map(|it| &it.handler.spec);
    let mut recipients = Vec::from_iter(specs().filter(|spec| identifies_for(spec, name, source)));
    // `process` can name a source whose messages reach no handler. Its dead letters must still be replayable.
    if recipients.is_empty() {
        recipients.extend(specs());
    }
    let ids = specs().map(|spec| spec.id).chain([None]);
    Route {
        source: name.to_owned(),
        is_local: source.is_local,
        system: system_of(source),
        capabilities: Capabilities::new(),
        format: source.format.clone(),
        id_places: source.id_places(),
        id_scope: source.scope(name).map(str::to_owned),
        tenant: config.tenant_of(source).cloned(),
        tenant_header: config.tenant_header(),
        recipients: recipients.iter().map(|spec| spec.consumer).collect(),
        subscribers,
        builds: None,
        begins: Arc::default(),
        // The relay stores a local message without knowing the handlers, so nothing can drop it by its type.
        ignored: Arc::new(if source.is_local {
            BTreeSet::new()
        } else {
            config.ignored.clone()
        }),
        ignores_unknown_types: source.ignores_unknown_types,
        is_unordered: source.is_unordered,
        varying_ids: ids.filter(|id| source.forgives_payloads(*id)).collect(),
        unrouted: Arc::new(Counters::new(alerts.about(Subject::source(name)))),
        released_at: watch::Sender::default(),
        closed: CancellationToken::new(),
    }
}

fn system_of(source: &SourceConfig) -> &'static str {
    source.broker.as_ref().map_or("inbox", |it| it.system())
}

fn subscriptions<Db: InboxDatabase>(config: &Config<Db>, consumer: &str) -> Subscriptions {
    let mut all = Subscriptions {
        consumer: consumer.to_owned(),
        ..Subscriptions::default()
    };
    for spec in config.specs().filter(|spec| spec.consumer == consumer) {
        for (name, source) in config
            .all_sources()
            .filter(|(name, source)| source.reaches(name, &spec))
        {
            if spec.on.is_empty() {
                all.sources.insert(name.to_owned());
            }
            for &type_name in spec.on {
                all.types.insert((name.to_owned(), type_name.to_owned()));
            }
            if identifies_for(&spec, name, source) {
                all.identifies.insert(name.to_owned());
            }
        }
    }
    all
}

fn due_work<Db: InboxDatabase>(config: &Config<Db>) -> DueWork {
    let lane = |consumer: &str| {
        let specs = || config.specs().filter(|spec| spec.consumer == consumer);
        let batch = specs().filter_map(|spec| Some(spec.batch?.max)).max();
        let has_ordinary = specs().any(|spec| config.calls_of(&spec).is_none());
        let ordinary = config
            .workers_of(consumer)
            .saturating_mul(batch.unwrap_or(1));
        let calls = config.max_calls(specs());
        DueLane {
            subscriptions: subscriptions(config, consumer),
            is_stored: config.is_stored(consumer),
            capacity: match has_ordinary {
                true => ordinary..=ordinary.saturating_add(calls),
                false => calls..=calls,
            },
            prefetch: config.prefetch(specs()),
            new: DueRows::default(),
            retries: DueRows::default(),
        }
    };
    DueWork::new(
        config.consumers().into_iter().map(lane).collect(),
        config.settings.poll_interval,
    )
}

fn queue<Db: InboxDatabase>(config: &Config<Db>, due: &DueWork) -> Arc<Queue<Job<Db>>> {
    let (workers, lanes) = (config.concurrency(), &due.lanes);
    let limits_of = |consumer: &str| {
        let specs = config.specs().filter(|spec| spec.consumer == consumer);
        (config.workers_of(consumer), config.max_calls(specs))
    };
    let (limits, calls): (Vec<_>, Vec<_>) = config.consumers().into_iter().map(limits_of).unzip();
    let queue = Queue::new(workers, &limits, &calls);
    let stored_workers = config.stored_workers();
    if stored_workers < workers {
        let stored = (0..lanes.len()).filter(|lane| lanes[*lane].is_stored);
        queue.limit_together(stored.collect(), stored_workers);
    }
    queue
}

/// `hooked` lists the consumers that have a dead-letter hook. `shares` has the limit on workers for each of the
/// `consumers`, and as many permits.
fn register<Db: InboxDatabase>(
    config: &Config<Db>,
    consumers: &[&str],
    hooked: &[&str],
    alerts: &Alerts,
    number: usize,
    candidate: Candidate<Db>,
    shares: &[(usize, Arc<Semaphore>)],
) -> Option<Arc<Subscriber<Db>>> {
    let (spec, settings) = (candidate.spec, &config.settings);
    let lane = consumers.iter().position(|name| *name == spec.consumer)?;
    let (workers, share) = shares.get(lane)?.clone();
    let begin = Begin {
        isolation: spec.isolation?,
        lock_timeout: settings.claim_timeout,
        idle_timeout: spec.timeout.saturating_add(IDLE_MARGIN),
    };
    let mut begin_first = begin;
    if spec.has_steps {
        begin_first.isolation = Isolation::ReadCommitted;
    }
    let calls = config.calls_of(&spec);
    let mut counters = Counters::new(alerts.about(Subject::handler(&spec)));
    counters.ages = Ages::new(settings.report_interval.unwrap_or_default() * NACK_MARGIN);
    counters.activity.workers = Workers {
        limit: calls.unwrap_or(workers),
        make_calls: calls.is_some(),
    };
    for (name, source) in config.all_sources() {
        if source.reaches(name, &spec) {
            counters.meters.add_system(spec.consumer, system_of(source));
        }
    }
    let mut hooks = candidate.hooks;
    hooks
        .middleware
        .splice(..0, config.middleware.iter().cloned());
    let handler = Arc::new(Registered {
        consumer: ConsumerName::new(spec.consumer).ok()?,
        spec,
        function: candidate.handler,
        hooks,
        always_reads_history: spec.has_steps || hooked.contains(&spec.consumer),
        begin,
        begin_first,
        begin_short_timeout: Begin {
            lock_timeout: settings.claim_timeout.min(SHORT_CLAIM_TIMEOUT),
            ..begin_first
        },
        retry: settings.retry.of_handler(spec.retry),
        attempts: spec
            .max_attempts
            .map_or(Attempts::Default, Attempts::AtMost),
        subscriptions: config
            .routing_entries(&spec)
            .into_iter()
            // Without an id rule, this process receives no deliveries for it.
            .filter(|entry| entry.id_rule.is_some())
            .map(|entry| SubscriptionCounter {
                subscription: entry.subscription,
                deliveries: 0.into(),
            })
            .collect(),
        workers: calls.unwrap_or(workers),
        turnstiles: Turnstiles::default(),
        after_commit: tokio::sync::watch::Sender::new(0),
        session_share: (workers < config.concurrency()).then_some(share),
        sharing: Sharing::new(spec.messages_per_transaction.unwrap_or(1)),
        counters: Arc::new(counters),
    });
    Some(Arc::new(Subscriber {
        number,
        lane,
        makes_calls: calls.is_some(),
        missing_key_warning: Once::new(),
        handler,
    }))
}

fn monitor<Db: InboxDatabase>(
    handlers: &[Arc<Registered<Db>>],
    routes: &[Route<Db>],
    receivers: &[BrokerReceiver<Db>],
    relay: Option<&Relay>,
    alerts: Alerts,
    stop: CancellationToken,
) -> Monitor {
    let consumers = handlers
        .iter()
        .map(|handler| (handler.consumer.to_string(), Arc::clone(&handler.counters)));
    let unrouted = routes
        .iter()
        .map(|route| &route.unrouted)
        .chain(relay.map(|relay| &relay.unrouted));
    let sources = receivers
        .iter()
        .map(|receiver| (receiver.route.source.clone(), Arc::clone(&receiver.tracker)));
    Monitor::new(
        consumers.collect(),
        unrouted.cloned().collect(),
        sources.collect(),
        relay.map(|relay| Arc::clone(&relay.watch)),
        alerts,
        stop,
    )
}
