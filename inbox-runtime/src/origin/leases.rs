//! The leases that this process has on rows. Workers end them here without waiting, and the leaser writes the results.
//!
//! ```text
//! add ─► waits for a worker ── start ─► started ── end ─► Settlement, for the leaser
//!          └─ shed: released for other processes
//! ```
//!
//! At any time, a renewal may find that a lease is *lost*. Its message then does not start, and the token keeps one that
//! has started from committing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::settlement::Settlement;
use super::window::Window;
use crate::db::{Lease, LeasedRow, Nonce};

/// While the workers are busy, the ends of leases wait this long so that they can be written together.
const GATHER: Duration = Duration::from_millis(20);

/// Even if a worker is idle, a finished head waits this long for the heads that run alongside it. Busy ordering keys
/// then share their rounds, which costs the server less than half as much for four keys.
const GATHER_HEADS: Duration = Duration::from_millis(1);

/// One of this process's leases. If it is dropped before its [`end`](Self::end), it is no longer renewed, and expires.
pub(crate) struct LeaseGuard {
    leases: Arc<Leases>,
    number: u64,
    row: Arc<LeasedRow>,
    /// If this is set, `number` is that of the head.
    pub(super) is_follower: bool,
    _counted: TaskTrackerToken,
}

impl LeaseGuard {
    pub(crate) fn row(&self) -> &LeasedRow {
        &self.row
    }

    pub(crate) fn nonce_of_followers(&self) -> Nonce {
        self.leases.nonce_of_followers
    }

    /// Returns the guard of a row that waits behind this one. It is neither renewed nor released.
    pub(crate) fn follower(&self, row: LeasedRow) -> Self {
        Self {
            leases: Arc::clone(&self.leases),
            number: self.number,
            row: Arc::new(row),
            is_follower: true,
            _counted: self.leases.guards.token(),
        }
    }

    /// Records that a task has picked up the message, so that it is not [shed](Leases::shed).
    pub(crate) fn start(&self) {
        let State {
            entries, windows, ..
        } = &mut *self.leases.state.lock();
        if let Some(entry) = entries.get_mut(&self.number)
            && !std::mem::replace(&mut entry.is_started, true)
            && windows[entry.lane].start()
        {
            self.leases.wake_leaser.notify_one();
        }
    }

    /// Returns `true` if the lease was lost or shed.
    pub(super) fn is_lost(&self) -> bool {
        let state = self.leases.state.lock();
        state.entries.get(&self.number).is_none_or(|it| it.is_lost)
    }

    /// Passes the end of the lease to the leaser.
    pub(super) fn end(self, end: Settlement) {
        let (mut state, now) = (self.leases.state.lock(), Instant::now());
        if self.is_follower {
            // The end of its head comes next, and wakes the leaser.
            if end == Settlement::Finish {
                state.ended.push((Arc::clone(&self.row), end));
            }
            return;
        }
        let Some(entry) = state.remove(self.number) else {
            return;
        };
        let latest = match state.expects_another_head(&entry) {
            true => now + GATHER_HEADS,
            false => now,
        };
        let before = state.write_at;
        if end != Settlement::Done || entry.row.kind.ordering_key().is_some() {
            state.ended.push((entry.row, end));
            state.write_at.get_or_insert(now + GATHER);
        }
        let wants_more = state.windows[entry.lane].wanted() > 0;
        if wants_more {
            state.write_at = state.write_at.map(|at| at.min(latest));
        }
        if wants_more || state.write_at != before {
            self.leases.wake_leaser.notify_one();
        }
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        if !self.is_follower && self.leases.state.lock().remove(self.number).is_some() {
            self.leases.wake_leaser.notify_one();
        }
    }
}

pub(crate) struct Leases {
    state: Mutex<State>,
    wake_leaser: Arc<Notify>,
    nonce_of_followers: Nonce,
    /// Counts the guards, including those of leases that were shed.
    guards: TaskTracker,
}

#[derive(Default)]
struct State {
    /// Keyed by the guard's number. A row can appear twice, with a lost lease and with a new one.
    entries: BTreeMap<u64, Entry>,
    last_number: u64,
    /// One for each lane.
    windows: Vec<Window>,
    ended: Vec<(Arc<LeasedRow>, Settlement)>,
    write_at: Option<Instant>,
}

struct Entry {
    row: Arc<LeasedRow>,
    lane: usize,
    /// The size of its payload.
    bytes: usize,
    since: Instant,
    is_started: bool,
    is_lost: bool,
}

impl State {
    fn remove(&mut self, number: u64) -> Option<Entry> {
        let entry = self.entries.remove(&number)?;
        let took = entry.since.elapsed();
        self.windows[entry.lane].leave(entry.row.is_retry, entry.bytes, entry.is_started, took);
        Some(entry)
    }

    /// Returns `true` if `ended` is a head, and another of its lane was leased at about the same time or later. Older
    /// heads do not count, so that a slow message does not delay every message of a fast key.
    fn expects_another_head(&self, ended: &Entry) -> bool {
        let is_head = |it: &Entry| it.lane == ended.lane && it.row.kind.ordering_key().is_some();
        let newest_first = self.entries.values().rev();
        let mut recent = newest_first.take_while(|it| it.since + GATHER_HEADS >= ended.since);
        is_head(ended) && recent.any(is_head)
    }
}

impl Leases {
    pub(crate) fn new(windows: Vec<Window>, wake_leaser: Arc<Notify>) -> Arc<Self> {
        let state = State {
            windows,
            ..State::default()
        };
        Arc::new(Self {
            state: Mutex::new(state),
            wake_leaser,
            nonce_of_followers: Nonce::new(),
            guards: TaskTracker::new(),
        })
    }

    pub(crate) fn add(self: &Arc<Self>, lane: usize, row: LeasedRow, bytes: usize) -> LeaseGuard {
        let (state, row) = (&mut *self.state.lock(), Arc::new(row));
        if row.lost_leases > 0 {
            for earlier in state.entries.values_mut() {
                earlier.is_lost |= earlier.row.lease.row == row.lease.row;
            }
        }
        state.last_number += 1;
        state.windows[lane].enter(row.is_retry, bytes);
        let entry = Entry {
            row: Arc::clone(&row),
            lane,
            bytes,
            since: Instant::now(),
            is_started: false,
            is_lost: false,
        };
        state.entries.insert(state.last_number, entry);
        LeaseGuard {
            leases: Arc::clone(self),
            number: state.last_number,
            row,
            is_follower: false,
            _counted: self.guards.token(),
        }
    }

    /// Returns how many messages to lease for a lane now.
    pub(crate) fn wanted(&self, lane: usize) -> usize {
        self.state.lock().windows[lane].wanted()
    }

    /// See [`Window::share`].
    pub(crate) fn share(&self, lane: usize, wanted: usize) -> (bool, usize) {
        self.state.lock().windows[lane].share(wanted)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().entries.is_empty()
    }

    pub(crate) fn all(&self) -> Vec<Lease> {
        Vec::from_iter(self.state.lock().entries.values().map(|it| it.row.lease))
    }

    /// Marks the leases of all other rows as lost.
    pub(crate) fn keep_only(&self, rows: &[i64]) {
        let rows = BTreeSet::from_iter(rows.iter().copied());
        for entry in self.state.lock().entries.values_mut() {
            entry.is_lost |= !rows.contains(&entry.row.lease.row);
        }
    }

    /// Releases surplus rows that have waited too long for a worker, newest first.
    pub(crate) fn shed(&self) {
        let mut state = self.state.lock();
        let waiting = state.entries.iter().rev().filter(|(_, it)| !it.is_started);
        let waiting = Vec::from_iter(waiting.map(|(number, it)| (*number, it.lane, it.since)));
        for (number, lane, since) in waiting {
            if state.windows[lane].is_hoarding(since.elapsed())
                && let Some(entry) = state.remove(number)
            {
                state.windows[lane].close();
                state.ended.push((entry.row, Settlement::UNTRIED));
            }
        }
    }

    /// Returns when the ends of leases should be written.
    pub(crate) fn write_at(&self) -> Option<Instant> {
        self.state.lock().write_at
    }

    pub(crate) fn take_ended(&self) -> Vec<(Arc<LeasedRow>, Settlement)> {
        let mut state = self.state.lock();
        state.write_at = None;
        std::mem::take(&mut state.ended)
    }

    /// Waits until every guard has ended or was dropped.
    pub(crate) async fn all_ended(&self) {
        self.guards.close();
        self.guards.wait().await;
    }
}
