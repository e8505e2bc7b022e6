//! The state shared between the poller's thread and the async halves of an assignment.

use std::collections::{HashMap, VecDeque};
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::Thread;

use inbox_core::Envelope;
use inbox_core::adapter::{Delivery, Disposition, SettleToken};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::window::{Taken, Window};
use crate::brokers::common::{MAX_UNSETTLED_BYTES, NACK, next_token, size_in_memory};

pub(super) type WindowId = u64;

/// A record's window and offset.
pub(super) type Location = (WindowId, i64);

pub(super) struct Shared {
    state: Mutex<State>,
    /// Notified when a delivery is ready, a commit completes, or the assignment ends.
    changed: Notify,
    poller: Thread,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) windows: HashMap<WindowId, Window>,
    last_window: WindowId,
    /// The location and size of each token's record, including those that are still in `ready`.
    unsettled: HashMap<u64, (Location, usize)>,
    unsettled_bytes: usize,
    /// Deliveries that the inbox has not taken yet.
    pub(super) ready: VecDeque<Delivery>,
    /// Deliveries have stopped, but those already taken can still be settled.
    pub(super) is_stopping: bool,
    /// The assignment was dropped, so no more settles will arrive.
    pub(super) is_dropped: bool,
    /// The poller has ended.
    pub(super) is_closed: bool,
    pub(super) lost: Option<String>,
}

impl Shared {
    pub(super) fn new(poller: Thread) -> Self {
        Self {
            state: Mutex::default(),
            changed: Notify::new(),
            poller,
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Changes a window, if it is still open.
    pub(super) fn with_window(&self, id: WindowId, change: impl FnOnce(&mut Window)) {
        if let Some(window) = self.lock().windows.get_mut(&id) {
            change(window);
        }
    }

    pub(super) fn wake_poller(&self) {
        self.poller.unpark();
    }

    pub(super) fn notify(&self) {
        self.changed.notify_waiters();
    }

    /// Waits until `check` returns `Some`. This is cancel safe, because nothing is awaited afterward.
    pub(super) async fn wait_for<T>(&self, check: impl Fn(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = check(&mut self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    pub(super) fn stop(&self) {
        let mut state = self.lock();
        state.is_stopping = true;
        while let Some(delivery) = state.ready.pop_front() {
            state.settle(&delivery.token, NACK);
        }
        self.wake_poller();
        self.notify();
    }

    /// Ends the assignment with an error; nothing more is committed.
    pub(super) fn lose(&self, why: String) {
        let mut state = self.lock();
        state.lost.get_or_insert(why);
        state.windows.clear();
        state.unsettled.clear();
        state.ready.clear();
        self.notify();
    }

    /// Runs a thread's work, and reports a panic that would otherwise go unnoticed.
    pub(super) fn lose_on_panic(&self, work: impl FnOnce()) {
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            self.lose("a thread of the Kafka consumer panicked".to_owned());
            self.close();
        }
    }

    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.unsettled.clear();
        state.ready.clear();
        self.notify();
    }
}

impl State {
    pub(super) fn open_window(&mut self, window: Window) -> WindowId {
        self.last_window += 1;
        self.windows.insert(self.last_window, window);
        self.last_window
    }

    /// Stops deliveries from these windows. Running handlers may still finish.
    pub(super) fn revoke(&mut self, ids: &[WindowId]) {
        for (id, window) in &mut self.windows {
            window.is_revoked |= ids.contains(id);
        }
        let mut ready = std::mem::take(&mut self.ready);
        ready.retain(|delivery| !self.discard_if_revoked(&delivery.token));
        self.ready = ready;
    }

    /// Removes these windows, so that their deliveries can no longer be settled.
    pub(super) fn close_windows(&mut self, ids: &[WindowId]) {
        self.windows.retain(|id, _| !ids.contains(id));
        self.unsettled.retain(|_, ((id, _), _)| !ids.contains(id));
        self.unsettled_bytes = self.unsettled.values().map(|(_, bytes)| bytes).sum();
        self.ready
            .retain(|delivery| self.unsettled.contains_key(&delivery.token.number()));
    }

    /// How many more records may be delivered.
    pub(super) fn room(&self, prefetch: NonZeroUsize) -> usize {
        if self.is_stopping || self.is_full() {
            return 0;
        }
        prefetch.get().saturating_sub(self.unsettled.len())
    }

    pub(super) const fn is_full(&self) -> bool {
        self.unsettled_bytes >= MAX_UNSETTLED_BYTES
    }

    /// Delivers a record, unless it is in flight or done. A record without an envelope is acked immediately.
    pub(super) fn deliver(&mut self, id: WindowId, offset: i64, envelope: Option<Envelope>) {
        let Some(window) = self.windows.get_mut(&id) else {
            return;
        };
        // The partition's next owner reads the uncommitted records.
        if window.is_revoked || self.is_stopping {
            return;
        }
        let redelivered = match window.take(offset) {
            Taken::New { in_doubt } => in_doubt,
            Taken::Again => true,
            Taken::Known => return,
        };
        let Some(envelope) = envelope else {
            return window.settle(offset, Disposition::Ack);
        };
        let (token, bytes) = (next_token(), size_in_memory(&envelope));
        self.unsettled.insert(token.number(), ((id, offset), bytes));
        self.unsettled_bytes += bytes;
        self.ready
            .push_back(Delivery::new(envelope, token).redelivered(redelivered));
    }

    /// Returns `None` if the token was revoked.
    pub(super) fn settle(
        &mut self,
        token: &SettleToken,
        disposition: Disposition,
    ) -> Option<Location> {
        let ((id, offset), bytes) = self.unsettled.remove(&token.number())?;
        self.unsettled_bytes -= bytes;
        self.windows.get_mut(&id)?.settle(offset, disposition);
        Some((id, offset))
    }

    /// Returns `true` if the delivery was revoked, and nacks it so that the rebalance does not wait for it.
    pub(super) fn discard_if_revoked(&mut self, token: &SettleToken) -> bool {
        let location = self.unsettled.get(&token.number());
        let window = location.and_then(|((id, _), _)| self.windows.get(id));
        let is_revoked = window.is_none_or(|window| window.is_revoked);
        if is_revoked {
            self.settle(token, NACK);
        }
        is_revoked
    }

    /// Returns the offsets that partitions must seek back to.
    pub(super) fn take_nacked(&mut self) -> Vec<Location> {
        if self.is_stopping {
            return Vec::new();
        }
        self.windows
            .iter_mut()
            .filter_map(|(id, window)| Some((*id, window.take_nacked()?)))
            .collect()
    }

    pub(super) const fn is_gone(&self) -> bool {
        self.lost.is_some() || self.is_closed
    }

    pub(super) fn has_unsettled(&self) -> bool {
        !self.unsettled.is_empty()
    }

    pub(super) fn is_committed(&self) -> bool {
        self.windows
            .values()
            .all(|window| window.to_commit(self.is_stopping).is_none())
    }

    /// Whether no commit is pending for this record.
    pub(super) fn is_settled(&self, (id, offset): Location) -> bool {
        self.windows
            .get(&id)
            .is_none_or(|window| window.is_settled(offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_of_a_thread_loses_the_assignment() {
        let shared = Shared::new(std::thread::current());
        shared.lose_on_panic(|| {
            let _locked = shared.lock();
            panic!("a bug");
        });
        let state = shared.lock();
        assert!(state.lost.is_some() && state.is_closed);
    }
}
