//! The work queue. Its lanes share the workers fairly, so that a slow lane does not block the others.

mod delayed;
mod in_flight;
mod lane;

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

pub(crate) use self::delayed::Delayed;
pub(super) use self::in_flight::{InFlight, InFlightGuard};
use self::lane::{End, Lane};
pub(crate) use self::lane::{Ordered, OrderingKey};

/// An unbounded queue. Its producers limit its size.
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    /// Wakes the worker that began to wait last, so that the others stay idle and can release their connections.
    work_available: Notify,
    /// Wakes workers that wait in `take_more`, when their lane has no room for another worker.
    more_available: Notify,
}

struct State<T> {
    lanes: Vec<Lane<T>>,
    /// For each lane, how many workers may serve it, and how many do.
    limits: Vec<usize>,
    busy: Vec<usize>,
    /// Lanes that also share a combined limit, and that limit.
    joint: (Vec<usize>, usize),
    /// For each worker, the lane that it serves from taking an item until it asks for the next one.
    serves: Vec<Option<usize>>,
    /// The lane that wins a tie.
    turn: usize,
}

impl<T: Ordered> Queue<T> {
    /// Creates a queue for the workers `0..workers`, with one lane for each of `limits`.
    pub(crate) fn new(workers: usize, limits: impl IntoIterator<Item = usize>) -> Arc<Self> {
        let limits = Vec::from_iter(limits);
        Arc::new(Self {
            state: Mutex::new(State {
                lanes: limits.iter().map(|_| Lane::new(workers)).collect(),
                busy: vec![0; limits.len()],
                limits,
                joint: (Vec::new(), workers),
                serves: vec![None; workers],
                turn: 0,
            }),
            work_available: Notify::new(),
            more_available: Notify::new(),
        })
    }

    /// Limits the total number of workers that serve these lanes.
    pub(crate) fn limit_together(&self, lanes: Vec<usize>, workers: usize) {
        self.lock().joint = (lanes, workers);
    }

    pub(crate) fn push(&self, item: T) {
        let (mut state, lane) = (self.lock(), item.lane());
        state.put(item, End::Back);
        let has_room = state.has_room(lane);
        drop(state);
        if !has_room {
            self.more_available.notify_waiters();
        }
        self.work_available.notify_last();
    }

    /// Returns an item to its position. To keep the order of several, put the last one back first.
    pub(crate) fn put_back(&self, taken: Taken<T>) {
        // While the key is still owned, so that no other worker gets the item behind it.
        self.lock().put(taken.item, End::Front(taken.overtaken));
        if let Some(mut ownership) = taken.ownership {
            ownership.then = End::Front(taken.overtaken);
        }
        self.work_available.notify_last();
    }

    /// Takes the next available item for a worker that has finished its previous one.
    pub(crate) fn try_take(self: &Arc<Self>, worker: usize) -> Option<Taken<T>> {
        let mut state = self.lock();
        state.assign(worker);
        self.take_from_lane(state, worker, None)
    }

    /// Takes another item from the lane that the worker is serving. With a `tenant`, skips those of others.
    pub(crate) fn try_take_more(
        self: &Arc<Self>,
        worker: usize,
        tenant: Option<&str>,
    ) -> Option<Taken<T>> {
        self.take_from_lane(self.lock(), worker, tenant)
    }

    fn take_from_lane(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State<T>>,
        worker: usize,
        tenant: Option<&str>,
    ) -> Option<Taken<T>> {
        let lane = state.serves[worker]?;
        let (item, overtaken) = match tenant {
            None => (state.lanes[lane].take(worker), None),
            Some(tenant) => state.lanes[lane].take_of(worker, tenant).unzip(),
        };
        let has_more = state.needs_worker();
        drop(state);
        if has_more {
            // Notifications do not add up, so each worker wakes the next.
            self.work_available.notify_last();
        }
        let item = item?;
        let ownership = item.ordering_key().map(|key| Ownership {
            queue: Arc::clone(self),
            lane,
            key,
            then: End::Back,
        });
        Some(Taken {
            item,
            ownership,
            overtaken: overtaken.unwrap_or(0),
        })
    }

    /// Waits for the next item. Cancel safe.
    pub(crate) async fn take(self: &Arc<Self>, worker: usize) -> Taken<T> {
        loop {
            if let Some(taken) = self.try_take(worker) {
                return taken;
            }
            self.work_available.notified().await;
        }
    }

    /// Waits for another item from the worker's lane. Returns `None` as soon as other work needs a worker.
    pub(crate) async fn take_more(
        self: &Arc<Self>,
        worker: usize,
        tenant: Option<&str>,
    ) -> Option<Taken<T>> {
        loop {
            let more_available = self.more_available.notified();
            let is_needed = self.lock().needs_worker();
            let taken = self.try_take_more(worker, tenant);
            if taken.is_some() || is_needed {
                return taken;
            }
            tokio::select! {
                () = self.work_available.notified() => {}
                () = more_available => {}
            }
        }
    }

    /// Removes all waiting items, even those with an owned key.
    pub(crate) fn try_drain(&self) -> Vec<T> {
        self.lock().lanes.iter_mut().flat_map(Lane::drain).collect()
    }

    /// Waits until the queue is not empty, and removes all items. Cancel safe.
    pub(crate) async fn drain(&self) -> Vec<T> {
        loop {
            let drained = self.try_drain();
            if !drained.is_empty() {
                return drained;
            }
            self.work_available.notified().await;
        }
    }

    /// Returns one worker's share of a lane's items, including the one that it has taken.
    pub(crate) fn fair_share(&self, lane: usize) -> usize {
        let state = self.lock();
        (state.lanes[lane].len() + 1).div_ceil(state.limits[lane])
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Ordered> State<T> {
    fn put(&mut self, item: T, end: End) {
        self.lanes[item.lane()].put(item, end);
    }

    /// Assigns a worker to the least busy lane that has room and an item for it.
    fn assign(&mut self, worker: usize) {
        if let Some(left) = self.serves[worker] {
            self.busy[left] -= 1;
        }
        let open = self
            .with_room()
            .filter(|lane| self.lanes[*lane].has_for(worker));
        self.serves[worker] = open.min_by_key(|lane| self.busy[*lane]);
        if let Some(lane) = self.serves[worker] {
            self.busy[lane] += 1;
            self.turn = lane + 1;
        }
    }

    fn needs_worker(&self) -> bool {
        self.with_room().any(|lane| self.lanes[lane].has_ready())
    }

    fn with_room(&self) -> impl Iterator<Item = usize> {
        let in_turn = (self.turn..self.lanes.len()).chain(0..self.turn);
        in_turn.filter(|lane| self.has_room(*lane))
    }

    fn has_room(&self, lane: usize) -> bool {
        let (lanes, limit) = &self.joint;
        let together = || lanes.iter().map(|lane| self.busy[*lane]).sum::<usize>();
        self.busy[lane] < self.limits[lane] && (!lanes.contains(&lane) || together() < *limit)
    }
}

/// An item that a worker has taken. While it lives, no other worker gets an item with its ordering key.
pub(crate) struct Taken<T: Ordered> {
    item: T,
    ownership: Option<Ownership<T>>,
    /// If it were put back ahead of the entries that it overtook, its tenant could starve the others.
    overtaken: usize,
}

impl<T: Ordered> Taken<T> {
    /// Wraps an item that did not come from the queue, and so owns no key.
    pub(crate) const fn unowned(item: T) -> Self {
        Self {
            item,
            ownership: None,
            overtaken: 0,
        }
    }

    /// Unwraps the item, and lets other items with its ordering key proceed.
    pub(crate) fn release(self) -> T {
        self.item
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

struct Ownership<T: Ordered> {
    queue: Arc<Queue<T>>,
    lane: usize,
    key: OrderingKey,
    /// The end of the ready list that the key joins when it is released.
    then: End,
}

impl<T: Ordered> Drop for Ownership<T> {
    fn drop(&mut self) {
        let is_ready = self.queue.lock().lanes[self.lane].release(self.key, self.then);
        if is_ready {
            self.queue.work_available.notify_last();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// The letter is the ordering key; capitals have a lane of their own. A tenant follows an `@`.
    impl Ordered for &str {
        fn lane(&self) -> usize {
            usize::from(self.starts_with(char::is_uppercase))
        }

        fn ordering_key(&self) -> Option<OrderingKey> {
            Some(OrderingKey::of(&self[..1]))
        }

        fn tenant(&self) -> Option<&str> {
            Some(self.split_once('@')?.1)
        }
    }

    #[test]
    fn a_tenant_overtakes_others_only_with_the_items_that_it_keeps() {
        let queue = Queue::new(1, [1]);
        for item in ["a1@x", "b1@y", "c1@x", "a2@x", "c2@x"] {
            queue.push(item);
        }
        let _first = queue.try_take(0);
        let [c1, a2, c2] = [0; 3].map(|worker| queue.try_take_more(worker, Some("x")).unwrap());
        assert_eq!([*c1, *a2, *c2], ["c1@x", "a2@x", "c2@x"]);
        assert!(queue.try_take_more(0, Some("x")).is_none());
        queue.put_back(c2);
        queue.put_back(c1);
        assert_eq!(
            [0; 3].map(|worker| *queue.try_take(worker).unwrap()),
            ["b1@y", "c1@x", "c2@x"]
        );
    }

    #[test]
    fn a_worker_picks_the_lane_with_the_fewest_workers_within_its_limit() {
        let queue = Queue::new(4, [2, 2]);
        for item in ["a", "b", "c", "d", "A", "B"] {
            queue.push(item);
        }
        let taken =
            [0, 1, 1, 1, 2, 0].map(|worker| queue.try_take(worker).map_or("", |item| *item));
        assert_eq!(taken, ["a", "A", "B", "b", "", "c"]);
    }

    #[test]
    fn a_worker_that_waits_for_more_of_a_full_lane_is_woken() {
        let queue = Queue::new(2, [1]);
        queue.push("a");
        let _first = queue.try_take(0);
        let (mut more_available, mut idle) =
            (Box::pin(queue.take_more(0, None)), Box::pin(queue.take(1)));
        assert!(
            more_available.as_mut().now_or_never().is_none()
                && idle.as_mut().now_or_never().is_none()
        );
        queue.push("b");
        assert_eq!(
            more_available.now_or_never().flatten().as_deref(),
            Some(&"b")
        );
    }

    #[test]
    fn lanes_take_turns_with_one_worker() {
        let queue = Queue::new(1, [1, 1]);
        for item in ["a", "b", "A", "B"] {
            queue.push(item);
        }
        assert_eq!(
            [0; 4].map(|worker| *queue.try_take(worker).unwrap()),
            ["a", "A", "b", "B"]
        );
    }

    #[test]
    fn a_requeued_job_keeps_its_position_within_its_key() {
        let queue = Queue::new(2, [2]);
        for item in ["a1", "a2", "a3"] {
            queue.push(item);
        }
        let [first, second] = [0, 0].map(|worker| queue.try_take(worker).unwrap());
        queue.put_back(second);
        assert!(queue.try_take(1).is_none(), "the key has an owner");
        queue.push("b1");
        queue.put_back(first);
        let first = queue.try_take(1).unwrap();
        assert_eq!((*first, *queue.try_take(0).unwrap()), ("a1", "b1"));
        assert!(queue.try_take(0).is_none(), "the key has a new owner");
        assert_eq!(queue.try_drain(), ["a2", "a3"]);
    }
}
