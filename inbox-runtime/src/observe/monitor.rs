//! The handle to an inbox's counters and health.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_core::adapter::SourceError;
use indexmap::IndexMap;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::activity::Activity;
use super::ages::AgeReport;
use super::alerts::AlertKind::{BreakerOpen, DatabaseUnavailable, Failing, Paused};
use super::alerts::{Alert, Alerts, SharedAlerts, TaskHealth};
use super::backlog::{BacklogCount, BacklogTracker};
use super::counts::{Counters, Counts};
use super::health::{Condition, ConditionTracker, Health};
use super::ignored::IgnoredMessages;
use super::metrics::{BacklogStats, HAS_METRICS, SourceMeters, record_consumer, record_health};
use super::rejected::{RejectedRequests, Rejections};
use super::relay::{RelayStatus, RelayTracker};

type Named<T> = Vec<(String, Arc<T>)>;

pub(crate) struct SourceTracker {
    pub(crate) health: ConditionTracker,
    pub(crate) meters: SourceMeters,
    pub(crate) backlog: BacklogTracker,
    pub(crate) received: AtomicU64,
    pub(crate) rejections: Arc<Rejections>,
}

impl SourceTracker {
    /// Returns the error of a request to the broker, unless the source is down, which has its own log line and alert.
    pub(crate) fn error_to_report<'a, T>(
        &self,
        result: &'a Result<T, SourceError>,
    ) -> Option<&'a SourceError> {
        result.as_ref().err().filter(|_| !self.health.is_down())
    }

    /// Records one run of a task that asks the broker.
    pub(crate) fn record_run<T>(&self, task: &mut TaskHealth, result: &Result<T, SourceError>) {
        if result.is_ok() {
            task.record_success();
        } else if let Some(error) = self.error_to_report(result) {
            task.record_failure(error);
        }
    }
}

/// A handle to the counters and health of an [`Inbox`](crate::Inbox), for metrics and readiness probes.
///
/// Call [`Inbox::monitor`](crate::Inbox::monitor) before you run the inbox, and keep the handle. It is cheap to clone,
/// and its methods do not query the database.
///
/// # Examples
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn run(inbox: inbox_runtime::Inbox<sqlx::Postgres>) {
/// let monitor = inbox.monitor();
/// let running = tokio::spawn(inbox.run_until(std::future::pending()));
/// if monitor.health().needs_attention() {
///     eprintln!("{:?}, {:?}", monitor.health(), monitor.total());
/// }
/// # let _ = running.await;
/// # }
/// ```
#[derive(Clone)]
pub struct Monitor(Arc<State>);

struct State {
    /// One entry per handler, with the name of its consumer.
    consumers: Named<Counters>,
    /// One entry per source, for messages that match no handler.
    unrouted: Vec<Arc<Counters>>,
    database: ConditionTracker,
    sources: Named<SourceTracker>,
    relay: Option<Arc<RelayTracker>>,
    alerts: Alerts,
    shared_alerts: SharedAlerts,
    stop: CancellationToken,
    /// The backlog of each consumer, and the time at which these figures become stale.
    backlog_stats: watch::Sender<(IndexMap<String, BacklogStats>, Instant)>,
}

impl Monitor {
    pub(crate) fn new(
        consumers: Named<Counters>,
        unrouted: Vec<Arc<Counters>>,
        sources: Named<SourceTracker>,
        relay: Option<Arc<RelayTracker>>,
        alerts: Alerts,
        stop: CancellationToken,
    ) -> Self {
        Self(Arc::new(State {
            consumers,
            unrouted,
            database: ConditionTracker::of_database(&alerts),
            sources,
            relay,
            alerts,
            stop,
            shared_alerts: SharedAlerts::default(),
            backlog_stats: watch::Sender::new((IndexMap::new(), Instant::now())),
        }))
    }

    /// Returns the counts for one consumer, summed over its handlers, or `None` if the inbox has no such consumer.
    #[must_use]
    pub fn consumer(&self, name: &str) -> Option<Counts> {
        let handlers = self.0.consumers.iter();
        let mut handlers = handlers
            .filter(|(consumer, _)| consumer.as_str() == name)
            .peekable();
        handlers.peek()?;
        Some(Counts::sum(handlers.map(|(_, counters)| &**counters)))
    }

    /// Returns the counts for all messages, including those that match no handler.
    ///
    /// A message with several consumers counts once for each.
    #[must_use]
    pub fn total(&self) -> Counts {
        let handlers = self.0.consumers.iter().map(|(_, counters)| counters);
        Counts::sum(handlers.chain(&self.0.unrouted).map(Arc::as_ref))
    }

    /// Returns the state of the relay and the outbox, or `None` if this inbox has no relay.
    #[must_use]
    pub fn relay(&self) -> Option<RelayStatus> {
        self.0.relay.as_deref().map(RelayTracker::status)
    }

    /// Returns a snapshot of the inbox's current health.
    #[must_use]
    pub fn health(&self) -> Health {
        let state = &*self.0;
        let sources = state.sources.iter();
        Health {
            is_stopping: state.stop.is_cancelled(),
            database: state.database.condition(),
            sources: sources
                .map(|(name, source)| (name.clone(), source.health.condition()))
                .collect(),
            alerts: state.shared_alerts.add_to(self.own_alerts()),
        }
    }

    /// Without the database, a process cannot report the deliveries that it has, so its own alert must name them.
    fn own_alerts(&self) -> Vec<Alert> {
        let mut alerts = self.0.alerts.all();
        for alert in alerts
            .iter_mut()
            .filter(|it| it.kind == DatabaseUnavailable)
        {
            let held = match self.deliveries().map(|(.., unsettled)| unsettled).sum() {
                0 => continue,
                1 => "1 delivery".to_owned(),
                count => format!("{count} deliveries"),
            };
            let remedy =
                format!("this process holds {held}, and stopping it gives them to the others");
            alert.detail.remedy = Some(remedy);
        }
        alerts
    }

    /// Returns the counts per consumer. Messages that match no handler have an empty name.
    pub(crate) fn by_consumer(&self) -> impl Iterator<Item = (String, Counts)> {
        let unrouted = Counts::sum(self.0.unrouted.iter().map(Arc::as_ref));
        let consumers =
            BTreeSet::from_iter(self.0.consumers.iter().map(|(name, _)| name.clone())).into_iter();
        let consumers =
            consumers.filter_map(|name| self.consumer(&name).map(|counts| (name, counts)));
        consumers.chain([(String::new(), unrouted)])
    }

    /// Returns each consumer's handler times, busy time and last error.
    pub(crate) fn activity(&self) -> IndexMap<String, Activity> {
        let mut all = IndexMap::<_, Activity>::new();
        for (name, counters) in &self.0.consumers {
            all.entry(name.clone()).or_default().add(&counters.activity);
        }
        all
    }

    /// Returns the counters of each handler, with the name of its consumer.
    pub(crate) fn handlers(&self) -> impl Iterator<Item = (&str, &Counters)> {
        let handlers = self.0.consumers.iter();
        handlers.map(|(name, counters)| (name.as_str(), &**counters))
    }

    /// Exports these figures for `lifetime`. Afterward they are unknown, or a process that has lost the database would
    /// hold up the maximum over all processes.
    pub(crate) fn set_backlog_stats(
        &self,
        stats: IndexMap<String, BacklogStats>,
        lifetime: Duration,
    ) {
        self.0
            .backlog_stats
            .send_replace((stats, Instant::now() + lifetime));
    }

    fn backlog_stats(&self, consumer: &str) -> BacklogStats {
        let (stats, stale_at) = &*self.0.backlog_stats.borrow();
        let fresh = stats.get(consumer).filter(|_| Instant::now() < *stale_at);
        fresh.copied().unwrap_or_default()
    }

    /// Updates the gauges every second. Runs until dropped.
    pub(crate) async fn update_gauges(&self) {
        if !HAS_METRICS {
            return std::future::pending().await;
        }
        let _reset = ResetGauges(&self.0);
        let mut earlier = self.activity();
        loop {
            let health = self.health();
            for ((_, source), (_, condition)) in self.0.sources.iter().zip(&health.sources) {
                let backlog = source.backlog.count().map(|it| it.at_broker);
                source.meters.show(*condition == Condition::Up, backlog);
            }
            let own = self.0.alerts.all();
            let stopped: BTreeSet<_> = own
                .iter()
                .filter(|alert| matches!(alert.kind, BreakerOpen | Failing | Paused))
                .filter_map(|alert| alert.subject.consumer.as_deref())
                .collect();
            for ((name, now), earlier) in self.activity().into_iter().zip(earlier.values_mut()) {
                let (backlog, utilization) =
                    (self.backlog_stats(&name), now.utilization_since(earlier));
                record_consumer(&name, stopped.contains(&*name), utilization, backlog);
                *earlier = now;
            }
            record_health(health.database == Condition::Up, health.needs_attention());
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns the name of each source that has a queue, and its backlog if that is known.
    pub(crate) fn backlogs(&self) -> impl Iterator<Item = (&str, Option<BacklogCount>)> {
        let sources = self.0.sources.iter();
        sources
            .filter(|(_, source)| source.backlog.has_queue())
            .map(|(name, source)| (name.as_str(), source.backlog.count()))
    }

    /// Returns the name of each source, the number of its deliveries, and how many of those are unsettled.
    pub(crate) fn deliveries(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        self.0.sources.iter().map(|(name, source)| {
            let unsettled = source.meters.unsettled() as u64;
            (name.as_str(), source.received.load(Relaxed), unsettled)
        })
    }

    /// Describes the messages that this process has for each consumer. Those without a handler have an empty name.
    pub(crate) fn ages(&self, threshold: Duration) -> IndexMap<&str, AgeReport> {
        let mut consumers = IndexMap::<_, Vec<_>>::new();
        let unrouted = self.0.unrouted.iter().map(|it| ("", &**it));
        for (name, counters) in self.handlers().chain(unrouted) {
            let handler = counters.alerts.subject().handler.as_deref();
            consumers
                .entry(name)
                .or_default()
                .push((handler, &*counters.ages));
        }
        let now = std::time::Instant::now();
        let reports = consumers
            .iter()
            .map(|(name, handlers)| (*name, AgeReport::new(handlers, threshold, now)));
        reports.collect()
    }

    pub(crate) fn ignored(&self) -> Vec<IgnoredMessages> {
        self.0
            .unrouted
            .iter()
            .flat_map(|it| it.ignored.all())
            .collect()
    }

    pub(crate) fn rejected(&self) -> Vec<RejectedRequests> {
        let sources = self.0.sources.iter();
        sources.flat_map(|(_, it)| it.rejections.all()).collect()
    }

    pub(crate) fn database(&self) -> &ConditionTracker {
        &self.0.database
    }

    pub(crate) fn shared_alerts(&self) -> &SharedAlerts {
        &self.0.shared_alerts
    }

    /// Returns the handle for alerts about the inbox as a whole.
    pub(crate) fn alerts(&self) -> &Alerts {
        &self.0.alerts
    }
}

/// Marks the backlogs as unknown when the inbox stops, because the process and its exporter may keep running.
struct ResetGauges<'s>(&'s State);

impl Drop for ResetGauges<'_> {
    fn drop(&mut self) {
        for (_, source) in &self.0.sources {
            source.meters.show(false, None);
        }
        for (name, _) in &self.0.consumers {
            record_consumer(name, false, 0.0, BacklogStats::default());
        }
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor")
            .field("total", &self.total())
            .field("health", &self.health())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::event::Event;

    #[tokio::test(start_paused = true)]
    async fn a_backlog_that_is_not_refreshed_becomes_unknown() {
        let (alerts, stop) = (Alerts::default(), CancellationToken::new());
        let monitor = Monitor::new(Vec::new(), Vec::new(), Vec::new(), None, alerts, stop);
        let stats = BacklogStats {
            total: Some(7),
            ..BacklogStats::default()
        };
        monitor.set_backlog_stats(
            [("billing".to_owned(), stats)].into(),
            Duration::from_mins(1),
        );
        assert_eq!(monitor.backlog_stats("billing").total, Some(7));
        tokio::time::advance(Duration::from_mins(1)).await;
        assert_eq!(monitor.backlog_stats("billing").total, None);
    }

    #[test]
    fn handlers_of_one_consumer_are_counted_together() {
        let counted = |name: &str, events: &[Event]| {
            let counters = Counters::new(Alerts::default());
            events.iter().for_each(|event| counters.count(*event));
            (name.to_owned(), Arc::new(counters))
        };
        let handler = || counted("billing", &[Event::Processed, Event::Failure]);
        let monitor = Monitor::new(
            vec![handler(), handler()],
            vec![counted("orders", &[Event::DeadLetter]).1],
            Vec::new(),
            None,
            Alerts::default(),
            CancellationToken::new(),
        );
        let counts = monitor.consumer("billing").unwrap();
        assert_eq!((counts.processed, counts.failures), (2, 2));
        assert_eq!(monitor.total().dead_letters, 1);
        assert_eq!(monitor.consumer("other"), None);
        assert!(!monitor.health().is_ready(), "no connection was made yet");
    }
}
