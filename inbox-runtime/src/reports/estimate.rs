//! Estimates whether a consumer keeps up. Nothing here reads a clock or the database.
//!
//! A consumer is *behind* while its backlog divided by its throughput stays above a limit. The time to *catch up* uses
//! the net change of the backlog instead, because new messages keep arriving.

use std::time::{Duration, SystemTime};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use super::documents::{Limits, elapsed};
use crate::db::{OutboxSize, Report};
use crate::observe::BacklogStats;

#[cfg(test)]
mod tests;

/// A backlog of up to this much work is normal: prefetched messages, or offsets that are not committed yet.
pub(super) const NORMAL_WAIT: Duration = Duration::from_secs(10);

/// The messages per second that are assumed if none finished recently. This keeps one long job from being a backlog.
pub(super) const MIN_RATE: f64 = 1.0 / 60.0;

/// The most that an idle source can count without having work: transaction markers, or retries that wait in memory.
const MAX_IDLE_COUNT: u64 = 1_000;

/// A backlog that shrinks this many times more slowly than messages finish is only fluctuating.
const MAX_SLOWDOWN: u32 = 20;

/// How long an alert's start is remembered while the backlog is unknown, as during a deploy.
const MAX_INTERRUPTION: Duration = Duration::from_mins(10);

/// The estimated time until a consumer's backlog is gone, at the rate at which it has recently been shrinking.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[non_exhaustive]
#[serde(rename_all = "snake_case", tag = "state", content = "seconds")]
pub enum CatchUp {
    /// Nothing is waiting, or only a few seconds of work.
    CaughtUp,
    /// The backlog is unknown, or has not been observed for long enough.
    #[default]
    Unknown,
    /// The backlog will be gone in about this time.
    #[serde(rename = "catching_up", with = "crate::serde_time")]
    In(Duration),
    /// The backlog is not shrinking, or by less than 5% of the throughput. Only processed messages and duplicates
    /// count, and not those that leave the backlog to wait for a retry or as dead letters.
    NotCatchingUp,
}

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
                seconds(count as f64 / self.per_second.max(MIN_RATE))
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
    /// The dead letters per second. They shrink the backlog, but that is not catching up.
    dead_per_second: f64,
    /// The messages per second that leave the backlog for good. With a missing column, a queue drains quickly although
    /// this is zero, because every message is parked.
    progress_per_second: Option<f64>,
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
            dead_per_second: 0.0,
            progress_per_second: None,
            limits,
        }
    }

    /// Adds the running messages from the database. They do not lengthen the wait, because they may be long jobs.
    pub(super) const fn with_running(mut self, running: u64) -> Self {
        self.known = self.known.saturating_add(running);
        self
    }

    pub(super) const fn with_dead_letters(mut self, per_second: f64) -> Self {
        self.dead_per_second = per_second;
        self
    }

    pub(super) const fn with_progress(mut self, per_second: f64) -> Self {
        self.progress_per_second = Some(per_second);
        self
    }

    pub(crate) fn backlog(&self) -> Option<u64> {
        (self.known > 0 || self.unknown == 0).then_some(self.known)
    }

    pub(crate) const fn is_partial(&self) -> bool {
        self.unknown > 0 || self.is_capped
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
    /// The backlog during the last window, oldest first.
    samples: Vec<(SystemTime, u64)>,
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
        // A count that appears or disappears is not a change of the backlog, and a burst is not a steady inflow.
        if load.unknown != self.load.unknown || self.load.is_capped || self.load.is_normal() {
            self.samples.clear();
        }
        // What arrived while no process was running says nothing about the current pace.
        self.samples
            .retain(|(at, _)| *at < now && elapsed(*at, now) / 2 < window);
        let outside = self
            .samples
            .partition_point(|(at, _)| elapsed(*at, now) >= window);
        self.samples.drain(..outside.saturating_sub(1));
        self.samples.push((now, load.known));
        self.load = load;
        self.track_excess(now, window);
    }

    fn track_excess(&mut self, now: SystemTime, window: Duration) {
        let load = self.load;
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
        let ((since, latest), (now, _)) = (self.excess?, self.samples.last()?);
        let lasts = self
            .load
            .aftermath()
            .is_some_and(|time| elapsed(latest, *now) < time);
        (self.is_sustained && lasts && !self.has_drained).then_some(since)
    }

    /// Returns the figures for the metrics. A sum that lacks a source is unknown, or an autoscaler would act on it.
    pub(super) fn stats(&self, oldest: Option<Duration>) -> BacklogStats {
        let (is_known, is_behind) = (self.load.unknown == 0, self.behind_since().is_some());
        BacklogStats {
            oldest,
            due: self.load.due,
            total: is_known.then_some(self.load.known),
            catch_up_seconds: match self.catch_up() {
                CatchUp::CaughtUp => Some(0.0),
                CatchUp::Unknown => None,
                CatchUp::In(time) => Some(time.as_secs_f64()),
                CatchUp::NotCatchingUp => Some(f64::INFINITY),
            },
            is_behind: (is_known || is_behind).then_some(is_behind),
        }
    }

    pub(crate) fn catch_up(&self) -> CatchUp {
        let load = self.load;
        let window = match load.limits {
            None if !load.wait.is_zero() => return CatchUp::NotCatchingUp,
            Some(limits) if !load.is_normal() && !load.is_capped => limits.window,
            _ if load.is_partial() => return CatchUp::Unknown,
            _ => return CatchUp::CaughtUp,
        };
        let [(start, before), .., (end, now)] = self.samples[..] else {
            return CatchUp::Unknown;
        };
        let observed = elapsed(start, end);
        let dead = load.dead_per_second * observed.as_secs_f64();
        // The rate is an average over the window, even if all of its messages finished in a shorter observation.
        let progress = load
            .progress_per_second
            .map_or(f64::INFINITY, |it| it * observed.max(window).as_secs_f64());
        let drained = (before.saturating_sub(now) as f64 - dead)
            .min(progress)
            .max(0.0);
        let estimate = seconds(observed.as_secs_f64() * now as f64 / drained);
        if observed < window / 4 {
            // Samples that are close together may come from the same report.
            CatchUp::Unknown
        } else if estimate / MAX_SLOWDOWN > load.wait {
            CatchUp::NotCatchingUp
        } else if load.is_partial() {
            CatchUp::Unknown
        } else {
            CatchUp::In(estimate)
        }
    }
}

fn seconds(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}
