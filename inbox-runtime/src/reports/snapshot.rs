//! Reads this process's counters, and derives rates from two readings.

use std::time::Duration;

use indexmap::IndexMap;

use super::documents::{
    ConsumerReport, HandlerReport, MessageCounts, RateLimitReport, SourceReport, Totals,
};
use crate::context::RateLimits;
use crate::observe::{Activity, AgeReport, Counts, Monitor};

/// The counters at one moment. The default is the start of the process.
#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) uptime: Duration,
    consumers: IndexMap<String, (MessageCounts, Activity)>,
    /// The totals of each consumer's handlers.
    handlers: IndexMap<String, IndexMap<String, HandlerReport>>,
    /// Each source's settled deliveries, and its report without a rate.
    sources: IndexMap<String, (u64, SourceReport)>,
    /// Each rate limit's rate, and the calls of its consumers.
    limits: IndexMap<String, (String, IndexMap<&'static str, u64>)>,
}

impl Snapshot {
    pub(super) fn new(monitor: &Monitor, limits: &RateLimits, uptime: Duration) -> Self {
        let (mut activity, backlogs) = (
            monitor.activity(),
            IndexMap::<_, _>::from_iter(monitor.backlogs()),
        );
        let consumers = monitor.by_consumer().map(|(name, counts)| {
            let activity = activity.swap_remove(&name).unwrap_or_default();
            (name, (MessageCounts::of(&counts), activity))
        });
        let sources = monitor.deliveries().map(|(name, received, unsettled)| {
            let count = backlogs.get(name).copied().flatten();
            let report = SourceReport {
                has_queue: backlogs.contains_key(name),
                at_broker: count.map(|it| it.at_broker),
                count_age: count.map_or(Duration::ZERO, |it| it.age),
                prefetched: count.map_or(0, |it| it.prefetched),
                unsettled,
                per_second: 0.0,
            };
            (
                name.to_owned(),
                (received.saturating_sub(unsettled), report),
            )
        });
        Self {
            uptime,
            consumers: consumers.collect(),
            handlers: handler_totals(monitor),
            sources: sources.collect(),
            limits: limits
                .all()
                .map(|it| (it.name.clone(), (it.rate.text(), it.calls())))
                .collect(),
        }
    }

    pub(super) fn consumers_since(
        &self,
        earlier: &Self,
        mut ages: IndexMap<&str, AgeReport>,
    ) -> IndexMap<String, ConsumerReport> {
        let reports = self.consumers.iter().map(|(name, (counts, activity))| {
            let (counted, before) = earlier.consumers.get(name).cloned().unwrap_or_default();
            let new = counts.since(counted);
            let report = ConsumerReport {
                totals: Totals {
                    counts: *counts,
                    handler_times: activity.handler_times.clone(),
                },
                processed_per_second: self.rate(earlier, new.processed),
                finished_per_second: self
                    .rate(earlier, new.processed + new.duplicates + new.dead_letters),
                handler_times: activity.handler_times.since(&before.handler_times),
                handlers: self.handlers_since(earlier, name),
                utilization: activity.utilization_since(&before),
                last_error: activity.last_error.clone(),
                ages: ages.swap_remove(name.as_str()).unwrap_or_default(),
            };
            (name.clone(), report)
        });
        reports.collect()
    }

    fn handlers_since(&self, earlier: &Self, consumer: &str) -> IndexMap<String, HandlerReport> {
        let (now, before) = (self.handlers.get(consumer), earlier.handlers.get(consumer));
        let reports = now.into_iter().flatten().filter_map(|(name, totals)| {
            let before = before.and_then(|it| it.get(name)).copied();
            let report = totals.since(&before.unwrap_or_default());
            (report != HandlerReport::default()).then(|| (name.clone(), report))
        });
        reports.collect()
    }

    pub(super) fn sources_since(&self, earlier: &Self) -> IndexMap<String, SourceReport> {
        let reports = self.sources.iter().map(|(name, (settled, report))| {
            let before = earlier.sources.get(name).map_or(0, |(settled, _)| *settled);
            let per_second = self.rate(earlier, settled.saturating_sub(before));
            (
                name.clone(),
                SourceReport {
                    per_second,
                    ..*report
                },
            )
        });
        reports.collect()
    }

    pub(super) fn limits_since(&self, earlier: &Self) -> IndexMap<String, RateLimitReport> {
        let reports = self.limits.iter().map(|(name, (rate, calls))| {
            let per_second = calls.iter().map(|(&consumer, total)| {
                let before = earlier
                    .limits
                    .get(name)
                    .and_then(|(_, it)| it.get(consumer));
                (
                    consumer.to_owned(),
                    self.rate(earlier, total - before.unwrap_or(&0)),
                )
            });
            let (rate, per_second) = (rate.clone(), per_second.collect());
            (name.clone(), RateLimitReport { rate, per_second })
        });
        reports.collect()
    }

    fn rate(&self, earlier: &Self, count: u64) -> f64 {
        count as f64
            / self
                .uptime
                .saturating_sub(earlier.uptime)
                .as_secs_f64()
                .max(0.001)
    }
}

fn handler_totals(monitor: &Monitor) -> IndexMap<String, IndexMap<String, HandlerReport>> {
    let mut all = IndexMap::<_, IndexMap<_, HandlerReport>>::new();
    for (consumer, counters) in monitor.handlers() {
        let (calls, time) = counters.activity.calls();
        let totals = HandlerReport {
            counts: MessageCounts::of(&Counts::sum([counters].into_iter())),
            calls,
            time,
            busy: counters.activity.busy_time(),
        };
        let name = counters
            .alerts
            .subject()
            .handler
            .clone()
            .unwrap_or_default();
        let handlers = all.entry(consumer.to_owned()).or_default();
        handlers.entry(name).or_default().add(&totals);
    }
    all
}
