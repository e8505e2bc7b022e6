//! Keeps the later items of an ordering key waiting while an earlier one is outside the queue, without a worker.

use std::sync::Arc;

use super::{Ordered, OrderingKey, Queue, Taken};

/// While it lives, only items from the database start under its key.
///
/// Its item must let go of it after returning to the queue, or it would wait for itself.
pub(crate) struct Hold<T: Ordered> {
    queue: Arc<Queue<T>>,
    lane: usize,
    key: OrderingKey,
}

impl<T: Ordered> Taken<T> {
    /// Holds the item's key. Returns `None` if it owns none.
    pub(crate) fn hold_key(&self) -> Option<Hold<T>> {
        let owned = self.ownership.as_ref()?;
        owned.queue.lock().lanes[owned.lane].hold(owned.key);
        Some(Hold {
            queue: Arc::clone(&owned.queue),
            lane: owned.lane,
            key: owned.key,
        })
    }
}

impl<T: Ordered> Hold<T> {
    /// Removes up to `limit` of the items that wait for this hold, in order, until one does not `fit`.
    pub(crate) fn take_followers(&self, limit: usize, fits: impl Fn(&T) -> bool) -> Vec<(T, Self)> {
        let Self { queue, lane, key } = self;
        let items = queue.lock().lanes[*lane].take_held(*key, limit, fits);
        let hold = || Self {
            queue: Arc::clone(queue),
            lane: *lane,
            key: *key,
        };
        items.into_iter().map(|item| (item, hold())).collect()
    }
}

impl<T: Ordered> Drop for Hold<T> {
    fn drop(&mut self) {
        let ready_for = self.queue.lock().lanes[self.lane].end_hold(self.key);
        if let Some(kind) = ready_for {
            self.queue.work_for(kind).notify_last();
        }
    }
}
