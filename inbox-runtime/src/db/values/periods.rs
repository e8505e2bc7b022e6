//! A set of times, such as those that a consumer's partitions cover.

use std::ops::Range;
use std::time::SystemTime;

use crate::db::driver::time::{from_micros, seconds};

/// Sorted periods, none of which is empty or touches another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Periods(Vec<Range<SystemTime>>);

impl Periods {
    fn new(mut periods: Vec<Range<SystemTime>>) -> Self {
        periods.retain(|it| !it.is_empty());
        periods.sort_by_key(|it| it.start);
        let mut merged = Vec::<Range<SystemTime>>::new();
        for period in periods {
            match merged.last_mut() {
                Some(last) if period.start <= last.end => last.end = last.end.max(period.end),
                _ => merged.push(period),
            }
        }
        Self(merged)
    }

    /// Parses a JSON array with the start and the end of each period, in seconds since 1970.
    pub(in crate::db) fn from_json(json: &str) -> sqlx::Result<Self> {
        let pairs: Vec<[i64; 2]> =
            serde_json::from_str(json).map_err(|error| sqlx::Error::Decode(error.into()))?;
        let time = |seconds: i64| from_micros(seconds.saturating_mul(1_000_000));
        Ok(pairs
            .into_iter()
            .map(|[start, end]| time(start)..time(end))
            .collect())
    }

    pub(in crate::db) fn to_json(&self) -> String {
        let pairs = self.iter().map(|it| [it.start, it.end].map(seconds));
        serde_json::Value::from_iter(pairs).to_string()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<SystemTime>> {
        self.0.iter().cloned()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn end(&self) -> Option<SystemTime> {
        self.0.last().map(|it| it.end)
    }

    pub(crate) fn before(&self, time: SystemTime) -> Self {
        self.iter().map(|it| it.start..it.end.min(time)).collect()
    }

    pub(in crate::db) fn since(&self, time: SystemTime) -> Self {
        self.iter().map(|it| it.start.max(time)..it.end).collect()
    }

    pub(in crate::db) fn with(&self, others: impl IntoIterator<Item = Range<SystemTime>>) -> Self {
        self.iter().chain(others).collect()
    }

    pub(crate) fn without(&self, others: &Self) -> Self {
        others.iter().fold(self.clone(), |left, gap| {
            left.before(gap.start).with(left.since(gap.end).0)
        })
    }
}

impl FromIterator<Range<SystemTime>> for Periods {
    fn from_iter<I: IntoIterator<Item = Range<SystemTime>>>(periods: I) -> Self {
        Self::new(Vec::from_iter(periods))
    }
}
