//! What waits for a worker: first in, first out, and one worker at a time for each ordering key.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

/// The hash of an ordering key. Two keys with one hash are ordered among each other, which harms nobody.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct OrderingKey(u64);

impl OrderingKey {
    pub(crate) fn of(key: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(key.as_bytes());
        Self(hasher.finish())
    }
}

/// An item of a [`Queue`].
pub(crate) trait Ordered {
    fn ordering_key(&self) -> Option<OrderingKey>;
}

/// A queue without a bound of its own: whoever pushes limits it.
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    /// Wakes the worker that began to wait last, so that the others stay idle and can release their connections.
    news: Notify,
}

struct State<T> {
    /// What any worker may take.
    ready: VecDeque<Ready<T>>,
    by_key: HashMap<OrderingKey, Keyed<T>>,
    /// For each worker, the keys that it owns and under which more may wait.
    owned: Vec<VecDeque<OrderingKey>>,
    len: usize,
}

enum Ready<T> {
    Item(T),
    Key(OrderingKey),
}

/// The items of one ordering key.
struct Keyed<T> {
    waiting: VecDeque<T>,
    /// The worker that has taken items, and how many.
    owner: Option<(usize, usize)>,
}

#[derive(Clone, Copy)]
enum End {
    Front,
    Back,
}

impl End {
    fn put<T>(self, items: &mut VecDeque<T>, item: T) {
        match self {
            Self::Front => items.push_front(item),
            Self::Back => items.push_back(item),
        }
    }
}

impl<T: Ordered> Queue<T> {
    /// A queue for workers with the numbers `0..workers`.
    pub(crate) fn new(workers: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                ready: VecDeque::new(),
                by_key: HashMap::new(),
                owned: vec![VecDeque::new(); workers],
                len: 0,
            }),
            news: Notify::new(),
        })
    }

    pub(crate) fn push(&self, item: T) {
        self.lock().put(item, End::Back);
        self.news.notify_last();
    }

    /// Returns an item to the front. To keep the order of several, put the last one back first.
    pub(crate) fn put_back(&self, taken: Taken<T>) {
        // While the key is still owned, so that no other worker gets the item behind it.
        self.lock().put(taken.item, End::Front);
        if let Some(mut ownership) = taken.ownership {
            ownership.then = End::Front;
        }
        self.news.notify_last();
    }

    /// The next item that this worker may have, if one waits.
    pub(crate) fn try_take(self: &Arc<Self>, worker: usize) -> Option<Taken<T>> {
        let mut state = self.lock();
        let item = state.take(worker)?;
        let has_more = !state.ready.is_empty();
        drop(state);
        if has_more {
            // Notifications do not add up, so each worker wakes the next.
            self.news.notify_last();
        }
        let ownership = item.ordering_key().map(|key| Ownership {
            queue: Arc::clone(self),
            key,
            then: End::Back,
        });
        Some(Taken { item, ownership })
    }

    /// The next item, as soon as there is one. Loses nothing when it is dropped.
    pub(crate) async fn take(self: &Arc<Self>, worker: usize) -> Taken<T> {
        loop {
            if let Some(taken) = self.try_take(worker) {
                return taken;
            }
            self.news.notified().await;
        }
    }

    /// Everything that waits, whoever owns its key.
    pub(crate) fn try_drain(&self) -> Vec<T> {
        let mut state = self.lock();
        let mut drained = Vec::with_capacity(state.len);
        for ready in state.ready.drain(..) {
            if let Ready::Item(item) = ready {
                drained.push(item);
            }
        }
        state.by_key.retain(|_, keyed| {
            drained.extend(keyed.waiting.drain(..));
            keyed.owner.is_some()
        });
        state.len = 0;
        drained
    }

    /// Everything that waits, as soon as something does. Loses nothing when it is dropped.
    pub(crate) async fn drain(&self) -> Vec<T> {
        loop {
            let drained = self.try_drain();
            if !drained.is_empty() {
                return drained;
            }
            self.news.notified().await;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().len
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Ordered> State<T> {
    fn put(&mut self, item: T, end: End) {
        self.len += 1;
        let Some(key) = item.ordering_key() else {
            return end.put(&mut self.ready, Ready::Item(item));
        };
        let keyed = self.by_key.entry(key).or_insert_with(|| Keyed {
            waiting: VecDeque::new(),
            owner: None,
        });
        let is_listed = !keyed.waiting.is_empty();
        end.put(&mut keyed.waiting, item);
        match keyed.owner {
            _ if is_listed => {}
            None => end.put(&mut self.ready, Ready::Key(key)),
            Some((worker, _)) => self.owned[worker].push_back(key),
        }
    }

    /// What is ready comes first: a busy key must not keep its worker from all the others.
    fn take(&mut self, worker: usize) -> Option<T> {
        let item = match self.ready.pop_front() {
            Some(Ready::Item(item)) => item,
            Some(Ready::Key(key)) => self.take_keyed(worker, key)?,
            None => self.take_owned(worker)?,
        };
        self.len -= 1;
        Some(item)
    }

    fn take_owned(&mut self, worker: usize) -> Option<T> {
        loop {
            let key = self.owned[worker].pop_front()?;
            if let Some(item) = self.take_keyed(worker, key) {
                return Some(item);
            }
        }
    }

    fn take_keyed(&mut self, worker: usize, key: OrderingKey) -> Option<T> {
        let keyed = self.by_key.get_mut(&key)?;
        let item = keyed.waiting.pop_front()?;
        let (_, taken) = keyed.owner.get_or_insert((worker, 0));
        *taken += 1;
        if !keyed.waiting.is_empty() {
            self.owned[worker].push_back(key);
        }
        Some(item)
    }

    /// The owner is done with one item. Returns whether the key became ready for others.
    fn release(&mut self, key: OrderingKey, then: End) -> bool {
        let Some(keyed) = self.by_key.get_mut(&key) else {
            return false;
        };
        match keyed.owner.take() {
            Some((worker, taken)) if taken > 1 => {
                keyed.owner = Some((worker, taken - 1));
                return false;
            }
            Some((worker, _)) => self.owned[worker].retain(|owned| *owned != key),
            None => {}
        }
        if keyed.waiting.is_empty() {
            self.by_key.remove(&key);
            return false;
        }
        then.put(&mut self.ready, Ready::Key(key));
        true
    }
}

/// An item that a worker has taken. While it lives, no other worker gets an item with its ordering key.
pub(crate) struct Taken<T: Ordered> {
    item: T,
    ownership: Option<Ownership<T>>,
}

impl<T: Ordered> Taken<T> {
    /// The item alone: what has the same ordering key goes on without it.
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
    key: OrderingKey,
    /// Where the key goes when nobody owns it any more.
    then: End,
}

impl<T: Ordered> Drop for Ownership<T> {
    fn drop(&mut self) {
        let is_ready = self.queue.lock().release(self.key, self.then);
        if is_ready {
            self.queue.news.notify_last();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The letter is the ordering key.
    impl Ordered for &str {
        fn ordering_key(&self) -> Option<OrderingKey> {
            Some(OrderingKey::of(&self[..1]))
        }
    }

    #[test]
    fn what_is_put_back_keeps_its_place_under_its_key() {
        let queue = Queue::new(2);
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
