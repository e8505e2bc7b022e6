//! Takes items from the queue and returns them. Meanwhile, each has a right to its ordering key.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use parking_lot::MutexGuard;

use super::{End, Ordered, OrderingKey, Queue, State};

impl<T: Ordered> Queue<T> {
    /// Returns an item that has waited outside the queue. Its key stays reserved until it is ahead of the others again.
    pub(crate) fn push_again(&self, taken: Taken<T>) {
        self.push(taken.item);
        drop(taken.key);
    }

    /// Returns an item to its position. To keep the order of several, put the last one back first.
    pub(crate) fn put_back(&self, taken: Taken<T>) {
        let (mut state, lane, class) = (self.state.lock(), taken.lane(), taken.class());
        // While the key is still owned, so that no other worker gets the item behind it.
        state.lanes[lane].put(taken.item, End::Front(taken.overtaken));
        if taken.has_turn {
            state.shares[class.kind as usize].restore_turn((lane, class));
        }
        drop(state);
        if let Some(mut guard) = taken.key {
            guard.then = End::Front(taken.overtaken);
        }
        self.work_for(class.kind).notify_last();
    }

    /// Takes the next available item for a worker that has finished its previous one.
    pub(crate) fn try_take(self: &Arc<Self>, worker: usize) -> Option<Taken<T>> {
        let mut state = self.state.lock();
        state.assign(worker, self.kind_of(worker));
        let mut taken = self.take_from_lane(state, worker, None)?;
        taken.has_turn = true;
        Some(taken)
    }

    /// Takes another item from the lane that the worker is serving. With a `tenant`, skips those of others.
    pub(crate) fn try_take_more(
        self: &Arc<Self>,
        worker: usize,
        tenant: Option<&str>,
    ) -> Option<Taken<T>> {
        self.take_from_lane(self.state.lock(), worker, tenant)
    }

    fn take_from_lane(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State<T>>,
        worker: usize,
        tenant: Option<&str>,
    ) -> Option<Taken<T>> {
        let (lane, class) = state.serves[worker]?;
        let mut take = |class| state.lanes[lane].take(worker, class, tenant);
        // A group fills up with the other class, so that a few retries do not make a batch linger.
        let taken = take(class).or_else(|| take(class.other()));
        let has_more = state.needs_worker(class.kind);
        drop(state);
        if has_more {
            // Notifications do not add up, so each worker wakes the next.
            self.work_for(class.kind).notify_last();
        }
        let (item, overtaken) = taken?;
        let key = item.ordering_key();
        let key = key.map(|key| KeyGuard::new(self, lane, key, Right::Owned));
        Some(Taken {
            item,
            key,
            overtaken,
            has_turn: false,
        })
    }

    /// Waits for the next item. Cancel safe.
    pub(crate) async fn take(self: &Arc<Self>, worker: usize) -> Taken<T> {
        loop {
            if let Some(taken) = self.try_take(worker) {
                return taken;
            }
            self.work_for(self.kind_of(worker)).notified().await;
        }
    }

    /// Waits for another item from the worker's lane. Returns `None` as soon as other work needs a worker.
    pub(crate) async fn take_more(
        self: &Arc<Self>,
        worker: usize,
        tenant: Option<&str>,
    ) -> Option<Taken<T>> {
        let kind = self.kind_of(worker);
        loop {
            let more_available = self.more_available.notified();
            let is_needed = self.state.lock().needs_worker(kind);
            let taken = self.try_take_more(worker, tenant);
            if taken.is_some() || is_needed {
                return taken;
            }
            tokio::select! {
                () = self.work_for(kind).notified() => {}
                () = more_available => {}
            }
        }
    }
}

/// An item that is with a worker, or waits outside the queue. Dropping it lets the others of its key proceed.
pub(crate) struct Taken<T: Ordered> {
    item: T,
    key: Option<KeyGuard<T>>,
    /// If it were put back ahead of the entries that it overtook, its tenant could starve the others.
    overtaken: usize,
    /// Whether taking it used up a turn. A worker that looks ahead puts retries back, and they would lose every turn.
    has_turn: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Right {
    /// The item is with a worker, and no other worker gets an item of its key.
    Owned,
    /// The item has no worker, and only items from the database start under its key.
    Reserved,
}

impl<T: Ordered> Taken<T> {
    /// Wraps an item that did not come from the queue, and so has no right to its key.
    pub(crate) const fn new(item: T) -> Self {
        Self {
            item,
            key: None,
            overtaken: 0,
            has_turn: false,
        }
    }

    /// Unwraps the item, and lets other items with its ordering key proceed.
    pub(crate) fn release(self) -> T {
        self.item
    }

    /// Ends the worker's ownership of the key. If the item `reserves` the key, the later items keep waiting for it.
    pub(crate) fn leave_worker(mut self, reserves: bool) -> Self {
        if let Some(owned) = self.key.take_if(|it| it.right == Right::Owned)
            && reserves
        {
            owned.queue.state.lock().lanes[owned.lane].reserve(owned.key);
            self.key = Some(owned.reserved());
        }
        self
    }

    /// Removes up to `limit` of the items that wait for this one's reserved key, in order, until one does not `fit`.
    pub(crate) fn take_followers(&self, limit: usize, fits: impl Fn(&T) -> bool) -> Vec<Self> {
        let Some(guard) = &self.key else {
            return Vec::new();
        };
        let items =
            guard.queue.state.lock().lanes[guard.lane].take_followers(guard.key, limit, fits);
        let follower = |item| Self {
            key: Some(guard.reserved()),
            ..Self::new(item)
        };
        items.into_iter().map(follower).collect()
    }
}

impl<T: Ordered> Deref for Taken<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.item
    }
}

impl<T: Ordered> DerefMut for Taken<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.item
    }
}

/// Ends a right that the lane has already counted.
struct KeyGuard<T: Ordered> {
    queue: Arc<Queue<T>>,
    lane: usize,
    key: OrderingKey,
    right: Right,
    /// The end of the ready list that the key then joins.
    then: End,
}

impl<T: Ordered> KeyGuard<T> {
    fn new(queue: &Arc<Queue<T>>, lane: usize, key: OrderingKey, right: Right) -> Self {
        Self {
            queue: Arc::clone(queue),
            lane,
            key,
            right,
            then: End::Back,
        }
    }

    fn reserved(&self) -> Self {
        Self::new(&self.queue, self.lane, self.key, Right::Reserved)
    }
}

impl<T: Ordered> Drop for KeyGuard<T> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        let ready_for = match self.right {
            Right::Owned => state.lanes[self.lane].release(self.key, self.then),
            Right::Reserved => state.lanes[self.lane].end_reservation(self.key),
        };
        drop(state);
        if let Some(kind) = ready_for {
            self.queue.work_for(kind).notify_last();
        }
    }
}
