//! Durations in fixed buckets, so that those of different processes and periods can be added up.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The microseconds that each bucket stands for, from 0.1 ms to over two hours.
///
/// A duration goes into the nearest bucket, which is off by at most 15%. The values are round, so that a timeout of 30
/// seconds reads as 30 seconds. Reports refer to buckets by position, so they must never change.
static BUCKETS: [u64; 80] = {
    let decade = [100, 120, 150, 200, 250, 300, 400, 500, 600, 800];
    let (mut all, mut at) = ([0; 80], 0);
    while at < all.len() {
        all[at] = match at.checked_sub(decade.len()) {
            Some(below) => all[below] * 10,
            None => decade[at],
        };
        at += 1;
    }
    all
};

/// The number of durations in each bucket that has any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Histogram(BTreeMap<usize, u64>);

impl Histogram {
    pub(crate) fn add(&mut self, more: &Self) {
        for (bucket, count) in &more.0 {
            let total = self.0.entry(*bucket).or_default();
            *total = total.saturating_add(*count);
        }
    }

    /// Returns the durations that were recorded after an `earlier` snapshot.
    pub(crate) fn since(&self, earlier: &Self) -> Self {
        Self::from_counts(self.0.iter().map(|(bucket, count)| {
            let before = earlier.0.get(bucket).unwrap_or(&0);
            (*bucket, count.saturating_sub(*before))
        }))
    }

    /// Returns the duration that `percent` percent of all do not exceed, or `None` if there are none.
    pub(crate) fn percentile(&self, percent: u8) -> Option<Duration> {
        let total: u128 = self.0.values().copied().map(u128::from).sum();
        let mut seen = 0;
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            seen += u128::from(**count);
            seen * 100 >= total * u128::from(percent)
        })?;
        BUCKETS.get(*bucket).copied().map(Duration::from_micros)
    }

    fn from_counts(counts: impl Iterator<Item = (usize, u64)>) -> Self {
        let mut histogram = Self::default();
        histogram.0.extend(counts.filter(|(_, count)| *count > 0));
        histogram
    }
}

/// A histogram that records without locking or allocating.
#[derive(Debug)]
pub(super) struct AtomicHistogram([AtomicU64; BUCKETS.len()]);

impl AtomicHistogram {
    pub(super) const fn new() -> Self {
        Self([const { AtomicU64::new(0) }; BUCKETS.len()])
    }

    pub(super) fn record(&self, duration: Duration) {
        let borders = BUCKETS.windows(2).map(|pair| pair[0].midpoint(pair[1]));
        let passed = borders.take_while(|border| u128::from(*border) < duration.as_micros());
        self.0[passed.count()].fetch_add(1, Relaxed);
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().map(|count| count.load(Relaxed)).sum()
    }

    pub(super) fn snapshot(&self) -> Histogram {
        Histogram::from_counts(self.0.iter().map(|count| count.load(Relaxed)).enumerate())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(millis: &[u64]) -> Histogram {
        let histogram = AtomicHistogram::new();
        for millis in millis {
            histogram.record(Duration::from_millis(*millis));
        }
        histogram.snapshot()
    }

    #[test]
    fn percentiles_cover_the_durations_of_all_processes() {
        let millis = |all: &Histogram| [50, 99].map(|it| Some(all.percentile(it)?.as_millis()));
        let (fast, reported) = (of(&[5; 98]), serde_json::to_string(&of(&[1_950, 2_050])));
        let mut all: Histogram = serde_json::from_str(&reported.unwrap()).unwrap();
        all.add(&fast);
        assert_eq!(millis(&all), [Some(5), Some(2_000)]);
        assert_eq!(millis(&all.since(&fast)), [Some(2_000); 2]);
        assert_eq!(millis(&all.since(&all)), [None; 2]);
        assert_eq!(millis(&of(&[0, u64::MAX])), [Some(0), Some(8_000_000)]);
    }
}
