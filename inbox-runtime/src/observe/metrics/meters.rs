//! Instruments on the delivery path are registered once at startup. Periodic gauges are looked up by name.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::catalog::{self as m, CONSUMER, SOURCE, SYSTEM, TABLE};
use super::instruments::{Counter, Gauge, Histogram, counter, gauge, histogram};
use crate::db::{TableSize, Unfinished};
use crate::observe::event::Event;

/// Lets callers skip work, such as reading the clock, when metrics are disabled.
pub(crate) const HAS_METRICS: bool = cfg!(feature = "metrics");

/// The facade cannot remove a gauge. Prometheus ignores this value in `max`, and it never exceeds a threshold.
const UNKNOWN: f64 = f64::NAN;

/// The instruments of one consumer. Messages that match no handler use an empty consumer name.
#[derive(Debug)]
pub(crate) struct Meters {
    events: [Counter; Event::ALL.len()],
    /// One for the messaging system of each source that reaches the handler.
    durations: Vec<(&'static str, Histogram)>,
    handler_duration: Histogram,
    latency: Histogram,
    duplicate_age: Histogram,
}

impl Meters {
    pub(crate) fn new(consumer: &str) -> Self {
        let consumer = (CONSUMER, consumer);
        let outcome = |name| counter(m::OUTCOMES, &[consumer, ("outcome", name)]);
        let incident = |name| counter(m::INCIDENTS, &[consumer, ("kind", name)]);
        Self {
            events: Event::ALL.map(|event| match event {
                Event::Processed => outcome("processed"),
                Event::Duplicate => outcome("duplicate"),
                Event::Ignored => outcome("ignored"),
                Event::DeadLetter => outcome("dead"),
                Event::Stored => outcome("stored"),
                Event::Parked => outcome("parked"),
                Event::Failure => outcome("retried"),
                Event::Conflict => incident("conflict"),
                Event::InProgressElsewhere => incident("in_progress_elsewhere"),
                Event::Infrastructure => incident("infrastructure"),
                Event::UnknownCommit => incident("unknown_commit"),
                Event::Collision => incident("collision"),
                Event::NotStored => incident("not_stored"),
            }),
            durations: Vec::new(),
            handler_duration: histogram(m::HANDLER_DURATION, &[consumer]),
            latency: histogram(m::LATENCY, &[consumer]),
            duplicate_age: histogram(m::DUPLICATE_AGE, &[consumer]),
        }
    }

    pub(crate) fn add_system(&mut self, consumer: &str, system: &'static str) {
        if self.duration_of(system).is_none() {
            let operation = ("messaging.operation.name", "process");
            let labels = [(CONSUMER, consumer), (SYSTEM, system), operation];
            self.durations
                .push((system, histogram(m::DURATION, &labels)));
        }
    }

    fn duration_of(&self, system: &str) -> Option<&Histogram> {
        let found = self.durations.iter().find(|(known, _)| *known == system);
        found.map(|(_, duration)| duration)
    }

    pub(crate) fn count(&self, event: Event) {
        self.events[event as usize].increment(1);
    }

    pub(crate) fn record_call(&self, time: Duration) {
        self.handler_duration.record(time);
    }

    pub(crate) fn record_processed(
        &self,
        system: &str,
        begun: Instant,
        published_at: Option<SystemTime>,
    ) {
        if HAS_METRICS {
            if let Some(duration) = self.duration_of(system) {
                duration.record(begun.elapsed());
            }
            if let Some(published_at) = published_at {
                self.latency
                    .record(published_at.elapsed().unwrap_or_default());
            }
        }
    }

    pub(crate) fn record_duplicate(&self, age: Duration, retention: Duration) {
        self.duplicate_age.record(age.div_duration_f64(retention));
    }
}

/// The instruments of one source.
#[derive(Debug)]
pub(crate) struct SourceMeters {
    pub(crate) consumed: Counter,
    up: Gauge,
    backlog: Gauge,
    unsettled: Gauge,
    /// The current assignment's prefetch semaphore, and its total number of permits.
    prefetch: Mutex<(Weak<Semaphore>, usize)>,
}

impl SourceMeters {
    pub(crate) fn new(source: &str, system: &str) -> Self {
        let [source, system] = [(SOURCE, source), (SYSTEM, system)];
        let backlog = gauge(m::SOURCE_BACKLOG, &[source, system]);
        backlog.set(UNKNOWN);
        Self {
            consumed: counter(
                m::CONSUMED,
                &[source, system, ("messaging.operation.name", "receive")],
            ),
            up: gauge(m::SOURCE_UP, &[source, system]),
            backlog,
            unsettled: gauge(m::UNSETTLED, &[source, system]),
            prefetch: Mutex::default(),
        }
    }

    /// Starts tracking a prefetch semaphore. All of its permits must be available.
    pub(crate) fn follow(&self, slots: &Arc<Semaphore>) {
        *self.prefetch.lock() = (Arc::downgrade(slots), slots.available_permits());
    }

    pub(crate) fn unsettled(&self) -> usize {
        let (slots, size) = &*self.prefetch.lock();
        slots
            .upgrade()
            .map_or(0, |slots| size - slots.available_permits())
    }

    pub(crate) fn show(&self, is_up: bool, backlog: Option<u64>) {
        self.backlog.set(backlog.map_or(UNKNOWN, |it| it as f64));
        self.unsettled.set(self.unsettled() as f64);
        self.up.set(f64::from(is_up));
    }
}

#[cfg(feature = "webhooks")]
pub(crate) fn count_rejected(source: &str, status: u16) {
    let labels = [
        (SOURCE, source),
        ("http.response.status_code", &status.to_string()),
    ];
    counter(m::REJECTED, &labels).increment(1);
}

pub(crate) fn sent_messages(system: &str) -> Counter {
    counter(
        m::SENT,
        &[(SYSTEM, system), ("messaging.operation.name", "send")],
    )
}

pub(crate) fn record_health(is_database_up: bool, needs_attention: bool) {
    gauge(m::DATABASE_UP, &[]).set(f64::from(is_database_up));
    gauge(m::ATTENTION, &[]).set(f64::from(needs_attention));
}

/// A consumer's backlog across all processes. `None` means unknown.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BacklogStats {
    pub(crate) oldest: Option<Duration>,
    pub(crate) due: Option<u64>,
    pub(crate) total: Option<u64>,
    pub(crate) is_behind: Option<bool>,
}

pub(crate) fn record_consumer(
    name: &str,
    is_stopped: bool,
    utilization: f64,
    backlog: BacklogStats,
) {
    for (metric, value) in [
        (m::STOPPED, Some(f64::from(is_stopped))),
        (m::UTILIZATION, Some(utilization)),
        (m::OLDEST, backlog.oldest.map(|it| it.as_secs_f64())),
        (m::DUE, backlog.due.map(|it| it as f64)),
        (m::BACKLOG, backlog.total.map(|it| it as f64)),
        (m::BEHIND, backlog.is_behind.map(f64::from)),
    ] {
        gauge(metric, &[(CONSUMER, name)]).set(value.unwrap_or(UNKNOWN));
    }
}

pub(crate) fn record_counts(unfinished: &Unfinished, age: Duration) {
    gauge(m::COUNTS_AGE, &[]).set(age.as_secs_f64());
    let outbox = unfinished.outbox;
    gauge(m::DEAD_LETTERS, &[]).set(unfinished.dead_letters as f64);
    gauge(m::WAITING, &[]).set(unfinished.waiting as f64);
    gauge(m::BLOCKED_KEYS, &[]).set(unfinished.blocked_keys as f64);
    gauge(m::OUTBOX_LAG, &[]).set(outbox.lag.as_secs_f64());
    for (state, messages) in [
        ("pending", outbox.pending),
        ("scheduled", outbox.scheduled),
        ("deferred", outbox.deferred),
        ("dead", outbox.dead),
        ("resending", outbox.resending),
    ] {
        gauge(m::OUTBOX, &[("state", state)]).set(messages as f64);
    }
}

pub(crate) fn record_table_stats(tables: &[TableSize]) {
    for table in tables {
        let name = &[(TABLE, &*table.name)];
        gauge(m::ROWS, name).set(table.rows as f64);
        gauge(m::SIZE, name).set(table.bytes as f64);
        gauge(m::PURGE_LAG, name).set(table.purge_lag.unwrap_or_default().as_secs_f64());
    }
}
