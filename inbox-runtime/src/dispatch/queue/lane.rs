//! One lane of the queue: first in, first out, and one worker at a time for each ordering key.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};

/// The hash of an ordering key. A collision is harmless, because it only orders two keys together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct OrderingKey(u64);

impl OrderingKey {
    pub(crate) fn of(key: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(key.as_bytes());
        Self(hasher.finish())
    }
}

/// An item of the queue.
pub(crate) trait Ordered {
    fn lane(&self) -> usize;

    /// Items of one lane with the same key stay in order.
    fn ordering_key(&self) -> Option<OrderingKey>;

    /// Items of different tenants may overtake each other.
    fn tenant(&self) -> Option<&str>;
}

pub(super) struct Lane<T> {
    /// The items and keys that any worker may take.
    ready: VecDeque<Ready<T>>,
    by_key: HashMap<OrderingKey, Keyed<T>>,
    /// For each worker, the keys that it owns and that may have waiting items.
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
pub(super) enum End {
    /// Behind this many others, which the item had overtaken.
    Front(usize),
    Back,
}

impl End {
    fn put<T>(self, items: &mut VecDeque<T>, item: T) {
        match self {
            Self::Front(0) => items.push_front(item),
            Self::Front(overtaken) => items.insert(overtaken.min(items.len()), item),
            Self::Back => items.push_back(item),
        }
    }
}

impl<T: Ordered> Lane<T> {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            ready: VecDeque::new(),
            by_key: HashMap::new(),
            owned: vec![VecDeque::new(); workers],
            len: 0,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn has_for(&self, worker: usize) -> bool {
        self.has_ready() || !self.owned[worker].is_empty()
    }

    /// Removes all waiting items, even those with an owned key.
    pub(super) fn drain(&mut self) -> Vec<T> {
        let mut drained = Vec::with_capacity(self.len);
        for ready in self.ready.drain(..) {
            if let Ready::Item(item) = ready {
                drained.push(item);
            }
        }
        self.by_key.retain(|_, keyed| {
            drained.extend(keyed.waiting.drain(..));
            keyed.owner.is_some()
        });
        self.len = 0;
        drained
    }

    pub(super) fn put(&mut self, item: T, end: End) {
        self.len += 1;
        let Some(key) = item.ordering_key() else {
            return end.put(&mut self.ready, Ready::Item(item));
        };
        let keyed = self.by_key.entry(key).or_insert_with(|| Keyed {
            waiting: VecDeque::new(),
            owner: None,
        });
        let is_listed = !keyed.waiting.is_empty();
        match end {
            End::Front(_) => keyed.waiting.push_front(item),
            End::Back => keyed.waiting.push_back(item),
        }
        match keyed.owner {
            _ if is_listed => {}
            None => end.put(&mut self.ready, Ready::Key(key)),
            Some((worker, _)) => self.owned[worker].push_back(key),
        }
    }

    /// Prefers the ready list, so that a busy key does not monopolize its worker.
    pub(super) fn take(&mut self, worker: usize) -> Option<T> {
        let item = match self.ready.pop_front() {
            Some(Ready::Item(item)) => item,
            Some(Ready::Key(key)) => self.take_keyed(worker, key)?,
            None => self.take_owned(worker)?,
        };
        self.len -= 1;
        Some(item)
    }

    /// Takes the next item of one tenant, and returns how many entries of the ready list it has overtaken.
    ///
    /// The search is linear, but the prefetch bounds it. Only the first item of a key is considered.
    pub(super) fn take_of(&mut self, worker: usize, tenant: &str) -> Option<(T, usize)> {
        let matches = |item: &T| item.tenant() == Some(tenant);
        let key_matches = |key: &OrderingKey| {
            let first = self.by_key.get(key).and_then(|keyed| keyed.waiting.front());
            first.is_some_and(matches)
        };
        let position = self.ready.iter().position(|ready| match ready {
            Ready::Item(item) => matches(item),
            Ready::Key(key) => key_matches(key),
        });
        let (next, overtaken) = match position {
            Some(position) => (self.ready.remove(position)?, position),
            None => {
                let owned = &mut self.owned[worker];
                let key = owned.remove(owned.iter().position(key_matches)?)?;
                (Ready::Key(key), self.ready.len())
            }
        };
        let item = match next {
            Ready::Item(item) => item,
            Ready::Key(key) => self.take_keyed(worker, key)?,
        };
        self.len -= 1;
        Some((item, overtaken))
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

    /// Records that the owner has finished one item. Returns `true` if the key became ready for other workers.
    pub(super) fn release(&mut self, key: OrderingKey, then: End) -> bool {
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
