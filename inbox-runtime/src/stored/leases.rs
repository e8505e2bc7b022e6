//! The leases that this process holds. Workers settle them here without waiting, and the leaser writes the results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_core::adapter::{Disposition, Settle, SettleError, SettleToken};

use super::window::Window;
use crate::db::{InboxDatabase, Lease};
use crate::dispatch::Dispatcher;
use crate::process::LeasedRow;

/// While the workers are busy, acks and nacks wait this long so that they can be written together.
const GATHER: Duration = Duration::from_millis(20);

/// Even if a worker is idle, a finished head waits this long for the heads that run alongside it. Busy ordering keys
/// then share their rounds, which costs the server less than half as much for four keys.
const GATHER_HEADS: Duration = Duration::from_millis(1);

pub(super) struct Leases<Db: InboxDatabase> {
    dispatcher: Arc<Dispatcher<Db>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Keyed by token number. A row can appear twice, with a lost lease and with a new one.
    held: BTreeMap<u64, Held>,
    last_token: u64,
    /// One for each lane.
    windows: Vec<Window>,
    dispositions: Vec<(Arc<LeasedRow>, Disposition)>,
    write_at: Option<Instant>,
}

struct Held {
    row: Arc<LeasedRow>,
    lane: usize,
    /// The size of its payload.
    bytes: usize,
    since: Instant,
    /// Whether a worker has picked it up.
    is_started: bool,
    is_lost: bool,
}

impl State {
    /// Records that a worker has picked up a lease. Returns `true` if the leaser should look for more.
    fn mark_started(&mut self, token: &SettleToken) -> bool {
        self.held.get_mut(&token.number()).is_some_and(|held| {
            !std::mem::replace(&mut held.is_started, true) && self.windows[held.lane].start()
        })
    }

    fn remove(&mut self, token: &SettleToken) -> Option<Held> {
        let held = self.held.remove(&token.number())?;
        let took = held.since.elapsed();
        self.windows[held.lane].leave(held.row.is_retry, held.bytes, held.is_started, took);
        Some(held)
    }

    /// Returns `true` if `ended` is a head, and another of its lane was leased at about the same time or later. Older
    /// heads do not count, so that a slow message does not delay every message of a fast key.
    fn expects_another_head(&self, ended: &Held) -> bool {
        let is_head =
            |held: &Held| held.lane == ended.lane && held.row.kind.ordering_key().is_some();
        let newest_first = self.held.values().rev();
        let mut recent = newest_first.take_while(|held| held.since + GATHER_HEADS >= ended.since);
        is_head(ended) && recent.any(is_head)
    }
}

impl<Db: InboxDatabase> Leases<Db> {
    pub(super) fn new(dispatcher: Arc<Dispatcher<Db>>) -> Self {
        let lanes = dispatcher.backlog.lanes.iter();
        let windows = lanes
            .map(|lane| Window::new(lane.capacity.clone(), lane.prefetch))
            .collect();
        Self {
            dispatcher,
            state: Mutex::new(State {
                windows,
                ..State::default()
            }),
        }
    }

    pub(super) fn add(&self, lane: usize, row: Arc<LeasedRow>, bytes: usize) -> SettleToken {
        let state = &mut *self.lock();
        if row.lost_leases > 0 {
            state
                .held
                .values_mut()
                .for_each(|earlier| earlier.is_lost |= earlier.row.lease.row == row.lease.row);
        }
        state.last_token += 1;
        state.windows[lane].enter(row.is_retry, bytes);
        let held = Held {
            row,
            lane,
            bytes,
            since: Instant::now(),
            is_started: false,
            is_lost: false,
        };
        state.held.insert(state.last_token, held);
        SettleToken::new(state.last_token)
    }

    /// Returns how many messages to lease for a lane now.
    pub(super) fn wanted(&self, lane: usize) -> usize {
        self.lock().windows[lane].wanted()
    }

    /// See [`Window::share`].
    pub(super) fn share(&self, lane: usize, wanted: usize) -> (bool, usize) {
        self.lock().windows[lane].share(wanted)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().held.is_empty()
    }

    pub(super) fn all(&self) -> Vec<Lease> {
        self.lock()
            .held
            .values()
            .map(|held| held.row.lease)
            .collect()
    }

    /// Marks the leases of all other rows as lost, so that their messages do not start.
    pub(super) fn keep_only(&self, rows: &[i64]) {
        let rows = BTreeSet::from_iter(rows.iter().copied());
        for held in self.lock().held.values_mut() {
            held.is_lost |= !rows.contains(&held.row.lease.row);
        }
    }

    /// Nacks surplus messages that have waited too long for a worker, newest first, and revokes their jobs.
    pub(super) fn shed(&self) {
        let mut state = self.lock();
        let waiting = state.held.iter().rev().filter(|(_, held)| !held.is_started);
        let waiting: Vec<_> = waiting
            .map(|(number, held)| (*number, held.lane, held.since))
            .collect();
        for (number, lane, since) in waiting {
            if state.windows[lane].is_hoarding(since.elapsed())
                && let Some(held) = state.remove(&SettleToken::new(number))
            {
                state.windows[lane].close();
                state
                    .dispositions
                    .push((held.row, Disposition::Nack { delay: None }));
            }
        }
    }

    /// Returns when the pending acks and nacks should be written.
    pub(super) fn write_at(&self) -> Option<Instant> {
        self.lock().write_at
    }

    pub(super) fn take_dispositions(&self) -> Vec<(Arc<LeasedRow>, Disposition)> {
        let mut state = self.lock();
        state.write_at = None;
        std::mem::take(&mut state.dispositions)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl<Db: InboxDatabase> Settle for Leases<Db> {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let (mut state, now) = (self.lock(), Instant::now());
        for (token, disposition) in &dispositions {
            let Some(held) = state.remove(token) else {
                continue;
            };
            let latest = match state.expects_another_head(&held) {
                true => now + GATHER_HEADS,
                false => now,
            };
            let Held { row, lane, .. } = held;
            let before = state.write_at;
            if *disposition != Disposition::Ack
                || !row.is_done.load(Relaxed)
                || row.kind.ordering_key().is_some()
            {
                state.dispositions.push((row, *disposition));
                state.write_at.get_or_insert(now + GATHER);
            }
            let wants_more = state.windows[lane].wanted() > 0;
            if wants_more {
                state.write_at = state.write_at.map(|at| at.min(latest));
            }
            if wants_more || state.write_at != before {
                self.dispatcher.backlog.wake_leaser.notify_one();
            }
        }
        dispositions.iter().map(|_| Ok(())).collect()
    }

    /// The inbox asks this just before it starts a delivery, so the first call also counts as the start.
    fn is_revoked(&self, token: &SettleToken) -> bool {
        let mut state = self.lock();
        if state.mark_started(token) {
            self.dispatcher.backlog.wake_leaser.notify_one();
        }
        let is_lost = state
            .held
            .get(&token.number())
            .is_none_or(|held| held.is_lost);
        // A revoked delivery is never settled.
        if is_lost && state.remove(token).is_some() {
            self.dispatcher.backlog.wake_leaser.notify_one();
        }
        is_lost
    }
}
