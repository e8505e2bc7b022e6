//! The ages of the messages that this process has. Only reports read them, so no delivery depends on them.
//!
//! A message that is nacked to its broker may be finished by another process, which this one never learns. It is
//! therefore not followed. A handler keeps only the *sighting* of its oldest such message. That bridges the time until
//! the message fails again, and gives it an age if its retries cost no attempt, and so are recorded nowhere else.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::MessageId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use slab::Slab;

use crate::db::{Age, FailureText};
use crate::wording::excerpt;

#[cfg(test)]
mod tests;

/// How long after its retry was due a sighting still gives its age to the same message. With many processes, most of
/// the retries go to the others.
const SIGHTING_LIFETIME: Duration = Duration::from_mins(10);

/// The most that a sighting waits for the next run to fail. This also delays the end of the alert.
const MAX_RUN: Duration = Duration::from_mins(2);

/// The reason for a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setback {
    Failed,
    /// The handler asked for the delay.
    Requested,
    /// Another transaction has the message's claim.
    RunsElsewhere,
}

#[derive(Debug, Clone)]
struct Entry {
    id: Option<MessageId>,
    ordering_key: Option<u64>,
    since: Instant,
    /// When the last pass began, and its handler's timeout.
    run: Option<(Instant, Duration)>,
    /// The end of the first run's timeout. Other runs are not excused.
    excused_until: Option<Instant>,
    requested_until: Option<Instant>,
    /// The reason for the last retry, and when it is due.
    retry: Option<(Setback, Instant)>,
    error: Option<String>,
    not_stored: Option<String>,
}

impl Entry {
    fn is_excused(&self, now: Instant) -> bool {
        self.excused_until > Some(now)
    }

    fn age(&self, now: Instant) -> Age {
        let counted_from = match self.is_excused(now) {
            true => now,
            false => self.requested_until.unwrap_or(self.since),
        };
        Age {
            total: now.saturating_duration_since(self.since),
            unexcused: now.saturating_duration_since(counted_from),
            has_requested_wait: self.requested_until.is_some(),
        }
    }

    /// Continues the age of an earlier delivery of the same message.
    fn inherit(&mut self, sightings: &mut Sightings, now: Instant) {
        for sighting in sightings {
            if let Some(earlier) = sighting.take_if(|it| it.entry.id == self.id)
                && now < earlier.due_at + SIGHTING_LIFETIME
            {
                self.since = self.since.min(earlier.entry.since);
                self.requested_until = self.requested_until.max(earlier.entry.requested_until);
            }
        }
    }

    fn explain(&self, now: Instant) -> String {
        let state = match (self.retry, &self.error, self.run) {
            // The other transaction may have ended long ago.
            (Some((Setback::RunsElsewhere, due_at)), ..) if now > due_at + MAX_RUN => {
                "it has not started yet"
            }
            (Some((Setback::RunsElsewhere, _)), ..) => {
                "another transaction holds its claim, or a lock that it needs"
            }
            (_, Some(error), _) => &format!("last error: {error}"),
            (Some(_), ..) => {
                "the inbox's own statements fail for it, and the process's log has their errors"
            }
            (None, _, Some(_)) => "its first run has not ended",
            (None, _, None) => "it has not started yet",
        };
        match (&self.not_stored, &self.error) {
            (Some(not_stored), Some(_)) => format!("{not_stored}; {state}"),
            (Some(not_stored), None) => not_stored.clone(),
            (None, _) => state.to_owned(),
        }
    }
}

/// A message as it was when it went back to its broker.
#[derive(Debug)]
struct Sighting {
    entry: Entry,
    /// When the broker delivers it again. Its age stops there, because it may be finished from then on.
    due_at: Instant,
    /// When it would have failed again.
    expires_at: Instant,
}

/// One after a failure, and one after a requested wait, which can be much older without being overdue.
type Sightings = [Option<Sighting>; 2];

#[derive(Debug, Default)]
struct State {
    entries: Slab<Entry>,
    sightings: Sightings,
    last_arrival: Option<Instant>,
}

/// The messages that this process has for one handler, or for no handler.
#[derive(Debug, Default)]
pub(crate) struct Ages {
    state: Mutex<State>,
    /// How much later than expected a nacked message may fail again without a gap in the alert.
    margin: Duration,
}

impl Ages {
    pub(crate) fn new(margin: Duration) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            margin,
        })
    }

    /// Tracks a message that has waited `since` some time, until the result is dropped. Only a broker's message can come
    /// again without its age.
    pub(crate) fn track(
        self: &Arc<Self>,
        id: Option<&MessageId>,
        ordering_key: Option<u64>,
        arrived_at: Instant,
        since: Instant,
        is_from_broker: bool,
    ) -> Tracked {
        let entry = Entry {
            id: id.cloned(),
            ordering_key,
            since,
            run: None,
            excused_until: None,
            requested_until: None,
            retry: None,
            error: None,
            not_stored: None,
        };
        let mut state = self.state.lock();
        state.last_arrival = Some(arrived_at);
        Tracked {
            all: Arc::clone(self),
            index: state.entries.insert(entry),
            is_from_broker,
            is_finished: false,
        }
    }

    /// Returns the time since the last message arrived, if one has.
    pub(crate) fn idle_for(&self) -> Option<Duration> {
        self.state.lock().last_arrival.map(|at| at.elapsed())
    }

    /// Returns each message, and the latest time at which it is known to be unfinished.
    fn unfinished(&self, now: Instant) -> Vec<(Entry, Instant)> {
        let state = self.state.lock();
        let tracked = state.entries.iter().map(|(_, it)| (it.clone(), now));
        let sightings = state
            .sightings
            .iter()
            .flatten()
            .filter(|it| now < it.expires_at);
        tracked
            .chain(sightings.map(|it| (it.entry.clone(), it.due_at.min(now))))
            .collect()
    }
}

/// One consumer's part of a delivery, for as long as this process has it.
#[derive(Debug)]
pub(crate) struct Tracked {
    all: Arc<Ages>,
    index: usize,
    is_from_broker: bool,
    /// Whether it needs no further try. Otherwise it leaves a sighting.
    pub(crate) is_finished: bool,
}

impl Tracked {
    pub(crate) fn record_run(&self, timeout: Duration) {
        let now = Instant::now();
        let entry = &mut self.all.state.lock().entries[self.index];
        entry.run = Some((now, timeout));
        // A pass that ends before the handler starts must not extend the time.
        if entry.excused_until.is_none()
            && matches!(entry.retry, None | Some((Setback::Requested, _)))
        {
            entry.excused_until = now.checked_add(timeout);
        }
    }

    /// `since` is the time when the message is now known to have begun to wait.
    pub(crate) fn record_retry(
        &self,
        setback: Setback,
        delay: Duration,
        since: Option<Instant>,
        error: Option<&FailureText>,
    ) {
        let (now, state) = (Instant::now(), &mut *self.all.state.lock());
        let entry = &mut state.entries[self.index];
        if self.is_from_broker {
            entry.inherit(&mut state.sightings, now);
        }
        entry.since = entry.since.min(since.unwrap_or(now));
        entry.retry = Some((setback, now + delay));
        entry.error = error.map(|it| excerpt(it.as_str()));
        if setback == Setback::Requested {
            entry.requested_until = Some(now + delay);
        }
        // The duplicate of a long job waits for that job's first run.
        entry.excused_until = match (setback, entry.run) {
            (Setback::RunsElsewhere, Some((_, timeout))) => entry.since.checked_add(timeout),
            _ => None,
        };
    }

    /// Leaves a sighting that lasts until the next count has found the message's row.
    pub(crate) fn record_parked(&self) {
        if let Some((_, due_at)) = &mut self.all.state.lock().entries[self.index].retry {
            *due_at = Instant::now();
        }
    }

    pub(crate) fn record_not_stored(&self, problem: String) {
        self.all.state.lock().entries[self.index].not_stored = Some(problem);
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        let state = &mut *self.all.state.lock();
        let mut entry = state.entries.remove(self.index);
        if self.is_finished {
            for sighting in &mut state.sightings {
                sighting.take_if(|it| it.entry.id == entry.id);
            }
        } else if self.is_from_broker && entry.id.is_some() {
            let now = Instant::now();
            entry.inherit(&mut state.sightings, now);
            let due_at = entry.retry.map_or(now, |(_, at)| at.max(now));
            let run = entry.run.map_or(Duration::ZERO, |(began, _)| now - began);
            let expires_at = due_at + run.min(MAX_RUN) + self.all.margin;
            let is_requested = matches!(entry.retry, Some((Setback::Requested, _)));
            let oldest = &mut state.sightings[usize::from(is_requested)];
            if oldest
                .as_ref()
                .is_none_or(|it| it.expires_at <= now || entry.since < it.entry.since)
            {
                *oldest = Some(Sighting {
                    entry,
                    due_at,
                    expires_at,
                });
            }
        }
    }
}

/// What a process reports about the messages that it has for one consumer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AgeReport {
    pub(crate) oldest: Duration,
    pub(crate) overdue: Option<OverdueDelivery>,
}

/// The oldest of them that is overdue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OverdueDelivery {
    pub(crate) age: Duration,
    pub(crate) message_id: Option<String>,
    pub(crate) tenant: Option<String>,
    pub(crate) handler: Option<String>,
    /// Its last error, or else what it waits for.
    pub(crate) cause: String,
}

impl AgeReport {
    /// Takes all `handlers` of a consumer with their names, because they share its ordering keys.
    pub(super) fn new(
        handlers: &[(Option<&str>, &Ages)],
        threshold: Duration,
        now: Instant,
    ) -> Self {
        let mut all = Vec::new();
        for (name, ages) in handlers {
            all.extend(
                ages.unfinished(now)
                    .into_iter()
                    .map(|(entry, at)| (entry.age(at), entry, *name)),
            );
        }
        // The copies of a long job, and the later messages of its key, wait for it on purpose.
        let excused = || {
            all.iter()
                .map(|(_, entry, _)| entry)
                .filter(|it| it.is_excused(now))
        };
        let ids = HashSet::<_>::from_iter(excused().flat_map(|it| &it.id));
        let keys = HashSet::<_>::from_iter(excused().flat_map(|it| it.ordering_key));
        let follows = |it: &Entry| {
            // One that has met another transaction's claim has its own excuse, which ends. Its redelivery looks like a
            // first run, and would otherwise hide it each time that it waits for that claim again.
            matches!(
                (it.retry, it.run),
                (None, _) | (Some((Setback::RunsElsewhere, _)), None)
            ) && (it.id.as_ref().is_some_and(|id| ids.contains(id))
                || it.ordering_key.is_some_and(|key| keys.contains(&key)))
        };
        let overdue = all
            .iter()
            .filter(|(age, entry, _)| age.is_overdue(threshold) && !follows(entry));
        let overdue = overdue.max_by_key(|(age, ..)| age.total);
        Self {
            oldest: all
                .iter()
                .map(|(age, ..)| age.total)
                .max()
                .unwrap_or_default(),
            overdue: overdue.map(|(age, entry, handler)| OverdueDelivery {
                age: age.total,
                message_id: entry.id.as_ref().map(|id| id.as_str().to_owned()),
                tenant: entry
                    .id
                    .as_ref()
                    .and_then(MessageId::tenant)
                    .map(str::to_owned),
                handler: handler.map(str::to_owned),
                cause: entry.explain(now),
            }),
        }
    }
}
