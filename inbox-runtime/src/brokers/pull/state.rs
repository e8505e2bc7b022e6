//! The state that the pull loop shares with its broker: unsettled messages, and whether the assignment has ended.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inbox_core::adapter::{Delivery, SettleToken};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::acks::UnconfirmedAcks;
use crate::brokers::common::{MAX_UNSETTLED_BYTES, size_in_memory};

/// The state of one assignment. `H` is the broker's handle of a delivery.
pub(crate) struct PullState<H> {
    /// Cancelled when the assignment is lost or dropped.
    pub(crate) ended: CancellationToken,
    /// Cancelled when no more messages are wanted: on a stop, and together with `ended`.
    pub(crate) stopped: CancellationToken,
    pub(crate) unconfirmed: UnconfirmedAcks,
    /// Locked while an extension is being sent.
    pub(super) extending: tokio::sync::Mutex<()>,
    pub(super) room_freed: Notify,
    pub(super) error: OnceLock<String>,
    prefetch: usize,
    slots: Mutex<Slots<H>>,
}

struct Slots<H> {
    /// The handle of each token, when its lease last started, and the size of its message.
    unsettled: BTreeMap<u64, (H, Instant, usize)>,
    unsettled_bytes: usize,
    /// The number of acks and nacks that are being sent.
    settling: usize,
}

impl<H: Clone> PullState<H> {
    pub(crate) fn new(prefetch: NonZeroUsize, max_unconfirmed: NonZeroUsize) -> Arc<Self> {
        let ended = CancellationToken::new();
        Arc::new(Self {
            stopped: ended.child_token(),
            unconfirmed: UnconfirmedAcks::new(max_unconfirmed),
            ended,
            extending: tokio::sync::Mutex::default(),
            room_freed: Notify::new(),
            error: OnceLock::new(),
            prefetch: prefetch.get(),
            slots: Mutex::new(Slots {
                unsettled: BTreeMap::new(),
                unsettled_bytes: 0,
                settling: 0,
            }),
        })
    }

    /// Ends the assignment. Only the first error is reported to the inbox.
    pub(crate) fn fail(&self, error: String) {
        let _ = self.error.set(error);
        self.ended.cancel();
    }

    /// Returns the handles of the unsettled messages that match `filter`, oldest first.
    #[cfg(any(feature = "redis", feature = "sqs"))]
    pub(crate) fn unsettled(&self, filter: impl Fn(&H) -> bool) -> Vec<H> {
        let slots = self.slots.lock();
        let handles = slots.unsettled.values().map(|(handle, ..)| handle);
        handles.filter(|handle| filter(handle)).cloned().collect()
    }

    /// Waits for the current extension, which would undo a nack that overtook it.
    pub(crate) async fn wait_for_extension(&self) {
        drop(self.extending.lock().await);
    }

    /// Returns the number of free slots in the prefetch.
    pub(super) fn room(&self) -> usize {
        let slots = self.slots.lock();
        let used = slots.unsettled.len() + slots.settling;
        self.prefetch.saturating_sub(used)
    }

    pub(super) fn is_settled(&self) -> bool {
        self.room() == self.prefetch
    }

    /// Returns `true` if the unsettled messages are too large to request more.
    pub(super) fn is_full(&self) -> bool {
        self.slots.lock().unsettled_bytes >= MAX_UNSETTLED_BYTES
    }

    pub(super) fn insert(&self, delivery: &Delivery, handle: H, now: Instant) {
        let (token, bytes) = (delivery.token.number(), size_in_memory(&delivery.envelope));
        let mut slots = self.slots.lock();
        slots.unsettled.insert(token, (handle, now, bytes));
        slots.unsettled_bytes += bytes;
    }

    /// Returns the handles whose leases are at least `age` old, and records that they start again now.
    pub(super) fn take_due(&self, age: Duration) -> Vec<H> {
        let now = Instant::now();
        let mut due = Vec::new();
        for (handle, started, _) in self.slots.lock().unsettled.values_mut() {
            if now.saturating_duration_since(*started) >= age {
                *started = now;
                due.push(handle.clone());
            }
        }
        due
    }
}

/// Keeps the slots of messages occupied while they are being settled. Dropping it frees them.
pub(super) struct Settling<'a, H> {
    state: &'a PullState<H>,
    slots: usize,
}

impl<'a, H> Settling<'a, H> {
    pub(super) const fn new(state: &'a PullState<H>) -> Self {
        Self { state, slots: 0 }
    }

    /// Stops extending a message and returns its handle, or `None` if the token is unknown or already settled.
    pub(super) fn take(&mut self, token: &SettleToken) -> Option<H> {
        let mut slots = self.state.slots.lock();
        let (handle, _, bytes) = slots.unsettled.remove(&token.number())?;
        slots.unsettled_bytes -= bytes;
        slots.settling += 1;
        self.slots += 1;
        Some(handle)
    }
}

impl<H> Drop for Settling<'_, H> {
    fn drop(&mut self) {
        self.state.slots.lock().settling -= self.slots;
        self.state.room_freed.notify_one();
    }
}
