//! Estimates whether a consumer keeps up. Nothing here reads a clock or the database.
//!
//! A consumer is *behind* while its backlog divided by its throughput stays above a limit.

use std::time::{Duration, SystemTime};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use super::documents::{Limits, elapsed};
use crate::db::{CatchUp, OutboxSize, Report};
use crate::observe::BacklogStats;

#[cfg(test)]
mod tests;

/// A backlog of up to this much work is normal: prefetched messages, or offsets that are not committed yet.
pub(super) const NORMAL_WAIT: Duration = Duration::from_secs(10);

/// The messages per second that are assumed if none finished recently. This keeps one long job from being a backlog.
pub(super) const MIN_RATE: f64 = 1.0 / 60.0;

/// The most that an idle source can count without having work: transaction markers, or retries that wait in memory.
const MAX_IDLE_COUNT: u64 = 1_000;

/// How long an alert's start is remembered while the backlog is unknown, as during a deploy.
const MAX_INTERRUPTION: Duration = Duration::from_mins(10);

/// A place where a consumer's messages wait: a source, or the database.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backlog {
    pub(crate) count: Option<u64>,
    /// The rate at which messages leave, whatever their consumer and outcome.
    pub(crate) per_second: f64,
    /// Whether the processes are ready for more messages than they receive.
    pub(crate) is_idle: bool,
    /// Whether a process has held a message for a while. Kafka counts all later records of its partition too.
    pub(crate) has_old_delivery: bool,
}

impl Backlog {
    /// Returns `true` if the broker counts messages that it does not deliver to idle processes, for example because a
    /// stuck member of the group owns their partition.
    pub(crate) fn is_undelivered(&self) -> bool {
        let uncommitted = self.per_second * NORMAL_WAIT.as_secs_f64();
        self.is_idle
            && !self.has_old_delivery
            && self.count.is_some_and(|count| count as f64 > uncommitted)
    }

    /// Returns how long the known messages take at the current rate.
    pub(crate) fn wait(&self) -> Duration {
        match self.count {
            Some(count) if !self.is_idle || count > MAX_IDLE_COUNT => {
                let seconds = count as f64 / self.per_second.max(MIN_RATE);
                Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
            }
            _ => Duration::ZERO,
        }
    }
}

/// All of a consumer's backlogs at one moment.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Load {
    known: u64,
    due: Option<u64>,
    /// The number of sources without a count.
    unknown: usize,
    is_capped: bool,
    is_undelivered: bool,
    /// The longest wait. Backlogs drain at the same time, so their waits do not add up.
    wait: Duration,
    /// `None` if the consumer is paused or not running. Those states have their own alerts.
    limits: Option<Limits>,
}

impl Load {
    pub(super) fn new(sources: &[Backlog], due: Backlog, limits: Option<Limits>) -> Self {
        let all = || sources.iter().chain([&due]);
        // If no message finished within a short window, that only proves a rate of less than one per window.
        let min_rate = limits.map_or(0.0, |it| it.window.as_secs_f64().recip());
        let wait = |it: &Backlog| {
            let per_second = it.per_second.max(min_rate);
            Backlog { per_second, ..*it }.wait()
        };
        Self {
            known: all().filter_map(|it| it.count).fold(0, u64::saturating_add),
            unknown: all().filter(|it| it.count.is_none()).count(),
            due: due.count,
            is_capped: due.count >= Some(OutboxSize::MAX_COUNT),
            is_undelivered: sources.iter().any(Backlog::is_undelivered),
            wait: all().map(wait).max().unwrap_or_default(),
            limits,
        }
    }

    /// Adds the running messages from the database. They do not lengthen the wait, because they may be long jobs.
    pub(super) const fn with_running(mut self, running: u64) -> Self {
        self.known = self.known.saturating_add(running);
        self
    }

    pub(crate) fn backlog(&self) -> Option<u64> {
        (self.known > 0 || self.unknown == 0).then_some(self.known)
    }

    pub(crate) const fn is_partial(&self) -> bool {
        self.unknown > 0 || self.is_capped
    }

    /// Returns what this load says about the messages that have waited through a pause or a stop.
    pub(super) fn catch_up(&self) -> CatchUp {
        match self.limits {
            _ if self.is_excessive() => CatchUp::Behind,
            _ if self.is_partial() => CatchUp::Unclear,
            Some(limits) if self.known == 0 => CatchUp::Empty(limits.window),
            Some(limits) if self.is_normal() => CatchUp::Drained(limits.window),
            _ => CatchUp::Unclear,
        }
    }

    /// Returns how long this load may last without an alert, or `None` if it may last forever.
    fn tolerance(&self) -> Option<Duration> {
        let limits = self.limits?;
        if self.wait > limits.behind_threshold {
            return Some(limits.window);
        }
        // Any amount of work may be hidden behind a capped count, and undelivered messages have no rate, so only time
        // tells.
        (self.is_capped || self.is_undelivered).then(|| limits.behind_threshold.max(limits.window))
    }

    /// Returns how long an alert outlasts an excess if this load follows it. The last messages of a burst wait longest,
    /// although little work is left by then, so the alert stays for as long as they were expected to take.
    fn aftermath(&self) -> Option<Duration> {
        let limits = self.limits?;
        (!self.is_normal() || self.is_partial()).then_some(limits.behind_threshold)
    }

    fn is_excessive(&self) -> bool {
        self.tolerance().is_some()
    }

    fn is_normal(&self) -> bool {
        self.wait <= NORMAL_WAIT && !self.is_excessive()
    }
}

/// Each consumer's trend. It is stored in the database, so that it outlives the processes.
pub(crate) type Trends = IndexMap<String, Trend>;

impl Report for Trends {
    const KIND: &'static str = "trends";
}

/// A consumer's latest load, and how it has developed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Trend {
    load: Load,
    observed_at: Option<SystemTime>,
    /// The first and the latest time at which the load was excessive.
    excess: Option<(SystemTime, SystemTime)>,
    /// Whether the excess has outlasted its tolerance.
    is_sustained: bool,
    /// Whether the backlog has been gone since. A new process that has no count yet must not bring the alert back.
    has_drained: bool,
}

impl Trend {
    pub(crate) fn observe(&mut self, now: SystemTime, load: Load) {
        let window = load.limits.unwrap_or_default().window;
        (self.load, self.observed_at) = (load, Some(now));
        let memory = match (load.is_excessive(), self.is_sustained) {
            (false, false) => Duration::ZERO,
            (false, true)
                if let Some(time) = load.aftermath()
                    && !load.is_partial() =>
            {
                time.max(window)
            }
            // A short dip hides the alert, but does not change when the problem began.
            (false, true) if load.limits.is_some() && !load.is_partial() => window,
            _ => MAX_INTERRUPTION,
        };
        if self
            .excess
            .is_some_and(|(_, latest)| elapsed(latest, now) >= memory)
        {
            (self.excess, self.is_sustained) = (None, false);
        }
        self.has_drained |= load.is_normal() && !load.is_partial();
        if let Some(tolerance) = load.tolerance() {
            self.has_drained = false;
            let since = self.excess.map_or(now, |(since, _)| since.min(now));
            self.excess = Some((since, now));
            self.is_sustained |= elapsed(since, now) >= tolerance;
        }
    }

    /// Returns when the consumer fell behind, or `None` if it is not behind.
    pub(crate) fn behind_since(&self) -> Option<SystemTime> {
        let ((since, latest), now) = (self.excess?, self.observed_at?);
        let lasts = self
            .load
            .aftermath()
            .is_some_and(|time| elapsed(latest, now) < time);
        (self.is_sustained && lasts && !self.has_drained).then_some(since)
    }

    /// Returns the figures for the metrics. A sum that lacks a source is unknown, or an autoscaler would act on it.
    pub(super) fn stats(&self, oldest: Option<Duration>) -> BacklogStats {
        let (is_known, is_behind) = (self.load.unknown == 0, self.behind_since().is_some());
        BacklogStats {
            oldest,
            due: self.load.due,
            total: is_known.then_some(self.load.known),
            is_behind: (is_known || is_behind).then_some(is_behind),
        }
    }
}
