//! The work queue. Its lanes share the workers fairly, so that a slow lane does not block the others.

mod delayed;
mod in_flight;
mod lane;
mod shares;
mod taken;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::delayed::Delayed;
pub(super) use self::in_flight::{InFlight, InFlightGuard};
pub(crate) use self::lane::{Class, Ordered, OrderingKey, WorkerKind};
use self::lane::{End, Lane};
use self::shares::{Shares, Sublane};
pub(crate) use self::taken::Taken;

/// An unbounded queue. Its producers limit its size.
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    /// The number of ordinary workers. The workers for calls have the numbers after theirs.
    ordinary: usize,
    /// For each kind, wakes the worker that began to wait last, so that the others stay idle.
    work_available: [Notify; 2],
    /// Wakes workers that wait in `take_more`, when their lane has no room for another worker.
    more_available: Notify,
}

struct State<T> {
    lanes: Vec<Lane<T>>,
    /// One for each kind of worker.
    shares: [Shares; 2],
    /// One for each worker.
    serves: Vec<Option<Sublane>>,
}

impl<T: Ordered> Queue<T> {
    /// Creates a queue whose lanes may each use up to `limits` of the `ordinary` workers, and have `calls` in addition.
    pub(crate) fn new(ordinary: usize, limits: &[usize], calls: &[usize]) -> Arc<Self> {
        let workers = ordinary + calls.iter().sum::<usize>();
        Arc::new(Self {
            state: Mutex::new(State {
                lanes: limits.iter().map(|_| Lane::new(workers)).collect(),
                shares: [
                    Shares::new(WorkerKind::Ordinary, limits),
                    Shares::new(WorkerKind::Calls, calls),
                ],
                serves: vec![None; workers],
            }),
            ordinary,
            work_available: Default::default(),
            more_available: Notify::new(),
        })
    }

    /// Returns the number of workers of both kinds.
    pub(crate) fn workers(&self) -> usize {
        self.state.lock().serves.len()
    }

    /// Limits the total number of ordinary workers that serve these lanes.
    pub(crate) fn limit_together(&self, lanes: Vec<usize>, workers: usize) {
        self.state.lock().shares[WorkerKind::Ordinary as usize].joint = (lanes, workers);
    }

    pub(crate) fn push(&self, item: T) {
        let (mut state, lane, kind) = (self.state.lock(), item.lane(), item.class().kind);
        state.lanes[lane].put(item, End::Back);
        let has_room = state.shares[kind as usize].has_room(lane);
        drop(state);
        if !has_room {
            self.more_available.notify_waiters();
        }
        self.work_for(kind).notify_last();
    }

    /// Removes all waiting items, even those with an owned key.
    pub(crate) fn try_drain(&self) -> Vec<T> {
        self.state
            .lock()
            .lanes
            .iter_mut()
            .flat_map(Lane::drain)
            .collect()
    }

    /// Waits until the queue is not empty, and removes all items. Cancel safe.
    pub(crate) async fn drain(&self) -> Vec<T> {
        loop {
            let drained = self.try_drain();
            if !drained.is_empty() {
                return drained;
            }
            tokio::select! {
                () = self.work_for(WorkerKind::Ordinary).notified() => {}
                () = self.work_for(WorkerKind::Calls).notified() => {}
            }
        }
    }

    /// Returns one worker's share of a lane's items, including the one that it has taken.
    pub(crate) fn fair_share(&self, lane: usize) -> usize {
        let state = self.state.lock();
        let workers = state.shares[WorkerKind::Ordinary as usize].limit(lane);
        (state.lanes[lane].len() + 1).div_ceil(workers)
    }

    const fn kind_of(&self, worker: usize) -> WorkerKind {
        if worker < self.ordinary {
            WorkerKind::Ordinary
        } else {
            WorkerKind::Calls
        }
    }

    const fn work_for(&self, kind: WorkerKind) -> &Notify {
        &self.work_available[kind as usize]
    }
}

impl<T: Ordered> State<T> {
    fn assign(&mut self, worker: usize, kind: WorkerKind) {
        let shares = &mut self.shares[kind as usize];
        if let Some(sublane) = self.serves[worker] {
            shares.leave(sublane);
        }
        self.serves[worker] = shares.pick(|&(lane, class)| self.lanes[lane].has_for(worker, class));
        if let Some(sublane) = self.serves[worker] {
            shares.enter(sublane);
        }
    }

    fn needs_worker(&self, kind: WorkerKind) -> bool {
        let is_ready = |&(lane, class): &Sublane| self.lanes[lane].has_ready(class);
        self.shares[kind as usize].pick(is_ready).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;
    use std::time::{Duration, Instant};

    use futures_util::FutureExt as _;

    use super::*;

    /// The letter is the ordering key; capitals have a lane of their own. A tenant follows an `@`. A `!` marks a
    /// retry, and a `*` a call. The digit is the time of arrival, or 0 for an item from the database.
    impl Ordered for &str {
        fn lane(&self) -> usize {
            usize::from(self.starts_with(char::is_uppercase))
        }

        fn class(&self) -> Class {
            let kind = if self.contains('*') {
                WorkerKind::Calls
            } else {
                WorkerKind::Ordinary
            };
            let is_retry = self.contains('!');
            Class { kind, is_retry }
        }

        fn ordering_key(&self) -> Option<OrderingKey> {
            Some(OrderingKey::of(&self[..1]))
        }

        fn arrived_at(&self) -> Option<Instant> {
            static START: LazyLock<Instant> = LazyLock::new(Instant::now);
            let number = self.chars().nth(1).and_then(|it| it.to_digit(10));
            (number != Some(0)).then(|| *START + Duration::from_secs(number.unwrap_or(0).into()))
        }

        fn tenant(&self) -> Option<&str> {
            Some(self.split_once('@')?.1)
        }
    }

    #[test]
    fn a_key_stays_in_order_across_kinds_of_workers_and_retries() {
        let queue = Queue::new(1, &[1], &[1]);
        let items = [("a1", 0), ("a2*", 1), ("a3!", 0)];
        for (item, _) in items {
            queue.push(item);
        }
        for (item, worker) in items {
            assert!(queue.try_take(1 - worker).is_none());
            let taken = queue.try_take(worker).unwrap();
            assert_eq!(*taken, item);
            assert!(queue.try_take(0).is_none() && queue.try_take(1).is_none());
        }
    }

    #[test]
    fn a_reserved_key_keeps_later_deliveries_waiting_but_neither_rows_nor_other_keys() {
        let queue = Queue::new(1, &[1], &[1]);
        for item in ["a1", "a2", "b1"] {
            queue.push(item);
        }
        let first = queue.try_take(0).unwrap().leave_worker(true);
        let next = |worker| queue.try_take(worker).map(Taken::release);
        assert_eq!([next(0), next(0)], [Some("b1"), None]);
        queue.push("a0*");
        assert_eq!([next(0), next(1), next(0)], [None, Some("a0*"), None]);
        queue.push("a1!");
        drop(first);
        assert_eq!([next(0), next(0), next(0)], [Some("a1!"), Some("a2"), None]);
        assert!(queue.state.lock().lanes[0].is_empty());
    }

    #[test]
    fn followers_that_leave_the_queue_reserve_their_key_until_the_last_is_done() {
        let queue = Queue::new(1, &[1], &[]);
        for item in ["a1", "a2", "a3", "a4!", "a5"] {
            queue.push(item);
        }
        let first = queue.try_take(0).unwrap().leave_worker(true);
        let mut followers = first.take_followers(1, |_| true);
        followers.extend(first.take_followers(9, |item| !item.contains('!')));
        drop(first);
        for (expected, item) in ["a2", "a3"].into_iter().zip(followers) {
            assert_eq!(*item, expected);
            assert!(queue.try_take(0).is_none());
        }
        assert_eq!(*queue.try_take(0).unwrap(), "a4!");
    }

    #[test]
    fn retries_get_half_of_the_workers_however_long_they_run() {
        let queue = Queue::new(2, &[2], &[]);
        for item in ["a", "b", "c", "d", "x!", "y!", "z!"] {
            queue.push(item);
        }
        let taken = [0, 1, 1, 1, 0, 0].map(|worker| *queue.try_take(worker).unwrap());
        assert_eq!(taken, ["x!", "a", "b", "c", "y!", "z!"]);
    }

    #[test]
    fn an_item_that_is_put_back_keeps_its_turn() {
        let queue = Queue::new(1, &[1, 1], &[]);
        for item in ["a", "b", "x!", "y!", "A"] {
            queue.push(item);
        }
        for item in ["x!", "A", "a", "y!", "b"] {
            queue.put_back(queue.try_take(0).unwrap());
            assert_eq!(*queue.try_take(0).unwrap(), item);
        }
    }

    #[test]
    fn a_tenant_overtakes_others_only_with_the_items_that_it_keeps() {
        let queue = Queue::new(1, &[1], &[]);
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
        let queue = Queue::new(4, &[2, 2], &[]);
        for item in ["a", "b", "c", "d", "A", "B"] {
            queue.push(item);
        }
        let taken =
            [0, 1, 1, 1, 2, 0].map(|worker| queue.try_take(worker).map_or("", |item| *item));
        assert_eq!(taken, ["a", "A", "B", "b", "", "c"]);
    }

    #[test]
    fn a_worker_that_waits_for_more_of_a_full_lane_is_woken() {
        let queue = Queue::new(2, &[1], &[]);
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
        let queue = Queue::new(1, &[1, 1], &[]);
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
        let queue = Queue::new(2, &[2], &[]);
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
