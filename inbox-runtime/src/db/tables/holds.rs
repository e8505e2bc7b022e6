//! Holds on claims. While a consumer receives nothing, its duplicates wait at the broker, so its claims must wait too.
//!
//! A hold begins with a pause, or when a consumer was last seen receiving, if that is more than [`LONG_STOP`] ago. The
//! purge then treats that time as the present. Neither needs a write, so a hold also covers a crash.
//!
//! A hold ends when the backlog has been gone for a while, or when an operator releases it. If nothing shows that the
//! consumer is still behind, it ends after one retention period, because not every backlog can be counted.
//!
//! All holds are one row among the reports, which never expires. The process that merges the reports writes it, and so
//! does each process that has none (`registry/receiving.rs`). If the row cannot be read, nothing is purged.

use std::time::{Duration, SystemTime};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use super::consumers::ConsumerRow;
use super::reports::{Report, ReportRows};
use crate::db::driver::dialect::{Dialect, as_micros};
use crate::db::driver::query::{all_rows, one_row};

/// This exceeds [`RESOLUTION`] plus the longest time between two merges.
const LONG_STOP: Duration = Duration::from_mins(10);

/// How often a time that follows the clock is written. An earlier one only keeps more claims.
const RESOLUTION: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holds(IndexMap<String, Entry>);

impl Report for Holds {
    const KIND: &'static str = "holds";
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    /// `None` if no process has reported the consumer, which then has no known stop.
    receiving_at: Option<SystemTime>,
    catching_up: Option<CatchingUp>,
    /// The start of a pause whose hold an operator has ended.
    released_pause: Option<SystemTime>,
}

/// A hold whose pause or stop has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct CatchingUp {
    held_since: SystemTime,
    /// When the consumer came back, or was last known to be far behind.
    behind_at: SystemTime,
    /// Since when it has had no backlog.
    drained_at: Option<SystemTime>,
    /// Whether no message at all was left when it was last seen.
    was_empty: bool,
}

/// The backlog of a consumer that is receiving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CatchUp {
    Behind,
    /// It cannot be counted, or is neither large nor gone.
    Unclear,
    /// Only seconds of work are left. Those messages are finished if that stays true for this long.
    Drained(Duration),
    /// Like `Drained`, with a count of zero.
    Empty(Duration),
}

impl Holds {
    /// Returns when a consumer's hold began, if it has one.
    pub(crate) fn since(&self, record: &ConsumerRow, now: SystemTime) -> Option<SystemTime> {
        let entry = self.0.get(&record.name).copied().unwrap_or_default();
        let paused_at = record
            .paused_at
            .filter(|at| Some(*at) != entry.released_pause);
        let interrupted_at = paused_at.into_iter().chain(entry.stopped_at(now)).min();
        let earlier = entry.catching_up.filter(|it| {
            let time = elapsed(it.behind_at, interrupted_at.unwrap_or(now));
            // Otherwise, a service that is scaled to zero as soon as its queue is empty would never catch up.
            let has_finished = it.was_empty && entry.stopped_at(now).is_some();
            !has_finished && record.retention.processed.is_none_or(|limit| time < limit)
        });
        let earlier = earlier.map(|it| it.held_since);
        interrupted_at.into_iter().chain(earlier).min()
    }

    /// Returns `true` if the consumer has been seen receiving, so that its stop would begin a hold.
    pub(crate) fn knows(&self, consumer: &str) -> bool {
        self.0
            .get(consumer)
            .is_some_and(|it| it.receiving_at.is_some())
    }

    /// Updates the consumers in `progress`, which are receiving, and forgets those that have no record.
    pub(crate) fn observe(
        &mut self,
        records: &[ConsumerRow],
        now: SystemTime,
        progress: &IndexMap<&str, CatchUp>,
    ) {
        let mut entries = IndexMap::new();
        for record in records {
            let entry = match progress.get(&*record.name) {
                Some(progress) if record.paused_at.is_none() => {
                    Some(self.observed(record, now, *progress))
                }
                _ => self.0.get(&record.name).copied(),
            };
            entries.extend(entry.map(|it| (record.name.clone(), it)));
        }
        self.0 = entries;
    }

    fn observed(&self, record: &ConsumerRow, now: SystemTime, progress: CatchUp) -> Entry {
        let entry = self.0.get(&record.name).copied().unwrap_or_default();
        let catching_up = self.since(record, now).and_then(|since| {
            let earlier = entry
                .catching_up
                .filter(|_| entry.stopped_at(now).is_none());
            earlier
                .unwrap_or(CatchingUp::new(since, now))
                .after(progress, now)
        });
        Entry {
            receiving_at: Some(entry.receiving_at.map_or(now, |at| follow(at, now))),
            catching_up,
            ..entry
        }
    }

    /// Lets the hold of a paused consumer outlast its pause.
    #[cfg(feature = "admin")]
    pub(crate) fn resume(&mut self, record: &ConsumerRow, now: SystemTime) {
        if let Some(since) = self.since(record, now) {
            let entry = self.0.entry(record.name.clone()).or_default();
            entry.catching_up = Some(CatchingUp::new(since, now));
        }
    }

    /// Ends a consumer's hold. Returns `false` if it has none.
    #[cfg(feature = "admin")]
    pub(crate) fn release(&mut self, record: &ConsumerRow, now: SystemTime) -> bool {
        let is_held = self.since(record, now).is_some();
        if is_held {
            let released = Entry {
                released_pause: record.paused_at,
                ..Entry::default()
            };
            self.0.insert(record.name.clone(), released);
        }
        is_held
    }
}

impl Entry {
    fn stopped_at(&self, now: SystemTime) -> Option<SystemTime> {
        self.receiving_at.filter(|at| elapsed(*at, now) > LONG_STOP)
    }
}

impl CatchingUp {
    const fn new(held_since: SystemTime, now: SystemTime) -> Self {
        Self {
            held_since,
            behind_at: now,
            drained_at: None,
            was_empty: false,
        }
    }

    /// Returns `None` if the consumer has caught up.
    fn after(mut self, progress: CatchUp, now: SystemTime) -> Option<Self> {
        let drained_at = self.drained_at.take().map_or(now, |at| at.min(now));
        self.was_empty = matches!(progress, CatchUp::Empty(_));
        match progress {
            CatchUp::Behind => self.behind_at = follow(self.behind_at, now),
            CatchUp::Unclear => {}
            CatchUp::Drained(time) | CatchUp::Empty(time) if elapsed(drained_at, now) >= time => {
                return None;
            }
            CatchUp::Drained(_) | CatchUp::Empty(_) => self.drained_at = Some(drained_at),
        }
        Some(self)
    }
}

fn elapsed(from: SystemTime, to: SystemTime) -> Duration {
    to.duration_since(from).unwrap_or_default()
}

/// Keeps `time` while it is recent, so that most merges change nothing.
fn follow(time: SystemTime, now: SystemTime) -> SystemTime {
    match now.duration_since(time) {
        Ok(age) if age < RESOLUTION => time,
        _ => now,
    }
}

impl<Db: Dialect> ReportRows<'_, Db> {
    /// Returns the holds, and their `written_at` if the row exists. Fails if it cannot be read.
    pub(crate) async fn holds(&mut self) -> sqlx::Result<(Holds, Option<SystemTime>)> {
        let select = format!(
            "SELECT report, {} FROM {} WHERE kind = '{}'",
            as_micros::<Db>("written_at"),
            self.table,
            Holds::KIND,
        );
        let Some(row) = all_rows::<Db>(self.conn, select).await?.pop() else {
            return Ok((Holds::default(), None));
        };
        let holds = serde_json::from_slice(&row.bytes("report")?).map_err(|error| {
            sqlx::Error::Protocol(format!(
                "the holds on claims cannot be read ({error}), so nothing is purged; once every consumer has caught \
                 up, run: DELETE FROM {} WHERE kind = '{}';",
                self.table,
                Holds::KIND,
            ))
        })?;
        Ok((holds, Some(row.time("written_at_micros")?)))
    }

    /// Returns the database's time, by which holds begin and end.
    pub(crate) async fn now(&mut self) -> sqlx::Result<SystemTime> {
        let select = format!("SELECT {}", Db::epoch_microseconds(Db::CURRENT_TIME));
        one_row::<Db>(self.conn, select).await?.time(0)
    }

    /// Writes the holds, unless they have changed since they were read with this `written_at`, or found missing.
    pub(crate) async fn put_holds(
        &mut self,
        holds: &Holds,
        written_at: Option<SystemTime>,
    ) -> sqlx::Result<()> {
        match written_at {
            Some(_) => {
                self.put_if_unchanged("", holds, Duration::ZERO, written_at)
                    .await
            }
            None => self.put_if_missing("", holds).await,
        }
    }

    /// Locks and changes the holds in the open transaction. `change` also gets the database's time.
    #[cfg(feature = "admin")]
    pub(crate) async fn change_holds<T: Default>(
        &mut self,
        change: impl FnOnce(&mut Holds, SystemTime) -> T,
    ) -> sqlx::Result<T> {
        self.put_if_missing("", &Holds::default()).await?;
        let Some((mut holds, now)) = self.get::<Holds>("").await? else {
            return Ok(T::default());
        };
        let result = change(&mut holds, now);
        self.put("", &holds, Duration::ZERO).await?;
        Ok(result)
    }
}

#[cfg(all(test, feature = "admin"))]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    fn minute(number: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_mins(number)
    }

    /// Observes a consumer with a retention of an hour in each of these minutes. Returns the start of its hold.
    fn watch(
        holds: &mut Holds,
        minutes: std::ops::Range<u64>,
        progress: CatchUp,
    ) -> Option<SystemTime> {
        let mut record = ConsumerRow::default();
        record.retention.processed = Some(Duration::from_hours(1));
        for now in minutes.clone().map(minute) {
            holds.observe(&[record.clone()], now, &[("", progress)].into());
        }
        holds.since(&record, minute(minutes.end))
    }

    #[test]
    fn a_hold_lasts_until_the_backlog_stays_away_or_is_unclear_for_a_retention() {
        let (mut holds, drained) = (Holds::default(), CatchUp::Drained(Duration::from_mins(2)));
        for (what, minutes, progress, since) in [
            ("a backlog without a stop", 0..100, CatchUp::Behind, None),
            ("a short stop", 105..106, CatchUp::Behind, None),
            ("a long stop", 500..500, drained, Some(105)),
            ("a long catch-up", 500..700, CatchUp::Behind, Some(105)),
            ("a dip", 700..702, drained, Some(105)),
            ("after the dip", 702..703, CatchUp::Unclear, Some(105)),
            ("a second stop", 900..902, drained, Some(105)),
            ("caught up", 902..904, drained, None),
            ("without a count", 1000..1059, CatchUp::Unclear, Some(903)),
            ("a retention later", 1059..1061, CatchUp::Unclear, None),
            (
                "a short run",
                1200..1201,
                CatchUp::Empty(Duration::MAX),
                Some(1060),
            ),
            ("the next one", 1300..1301, CatchUp::Behind, Some(1200)),
        ] {
            assert_eq!(
                watch(&mut holds, minutes, progress),
                since.map(minute),
                "{what}"
            );
        }
    }
}
