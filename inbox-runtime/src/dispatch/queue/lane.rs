//! One lane of the queue: first in, first out, and one worker at a time for each ordering key.
//!
//! Each kind of worker has one list of new items and one of retries. An ordering key spans all of them: it is in the
//! list of its first item, and its other items wait behind that one.
//!
//! The items of a key are sorted by their arrival, so one that returns to the lane gets its old place. While it is
//! away, it can *reserve* the key, which keeps the others from starting. Items from the database are older than any
//! delivery, so they go first, and pass a reservation.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};
use std::time::Instant;

/// The hash of an ordering key. A collision is harmless, because it only orders two keys together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct OrderingKey(pub(crate) u64);

impl OrderingKey {
    pub(crate) fn of(key: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(key.as_bytes());
        Self(hasher.finish())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerKind {
    Ordinary,
    /// Runs handlers with steps, and so spends most of its time waiting without a connection.
    Calls,
}

/// Names one of a lane's lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Class {
    pub(crate) kind: WorkerKind,
    /// While retries and new items both wait, each get half of the lane's workers.
    pub(crate) is_retry: bool,
}

impl Class {
    /// Returns the other class of the same workers.
    pub(super) const fn other(self) -> Self {
        let is_retry = !self.is_retry;
        Self { is_retry, ..self }
    }

    const fn index(self) -> usize {
        2 * self.kind as usize + self.is_retry as usize
    }
}

/// An item of the queue.
pub(crate) trait Ordered {
    fn lane(&self) -> usize;

    fn class(&self) -> Class;

    /// Items of one lane with the same key stay in order.
    fn ordering_key(&self) -> Option<OrderingKey>;

    /// Returns when the item arrived, or `None` if it comes from the database.
    fn arrived_at(&self) -> Option<Instant>;

    /// Items of different tenants may overtake each other.
    fn tenant(&self) -> Option<&str>;
}

pub(super) struct Lane<T> {
    /// For each class, the items and keys that no worker owns.
    ready: [VecDeque<Ready<T>>; 4],
    by_key: HashMap<OrderingKey, Keyed<T>>,
    /// For each worker, the keys that it owns and that have an item to start.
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
    reservations: usize,
}

/// The list in which a key waits for a worker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listing {
    Ready(Class),
    Owned(usize),
}

impl<T: Ordered> Keyed<T> {
    /// Returns the item that may start next.
    fn first(&self) -> Option<&T> {
        let first = self.waiting.front()?;
        (self.reservations == 0 || first.arrived_at().is_none()).then_some(first)
    }

    fn listing(&self) -> Option<Listing> {
        let first = self.first()?;
        Some(match self.owner {
            Some((worker, _)) => Listing::Owned(worker),
            None => Listing::Ready(first.class()),
        })
    }

    /// Inserts an item by its arrival, and at this `end` of those that arrived at the same time.
    fn insert(&mut self, item: T, end: End) {
        let at = item.arrived_at();
        let position = match end {
            End::Front(_) => self
                .waiting
                .partition_point(|other| other.arrived_at() < at),
            End::Back => self
                .waiting
                .partition_point(|other| other.arrived_at() <= at),
        };
        self.waiting.insert(position, item);
    }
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
            ready: Default::default(),
            by_key: HashMap::new(),
            owned: vec![VecDeque::new(); workers],
            len: 0,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0 && self.by_key.is_empty()
    }

    pub(super) fn has_ready(&self, class: Class) -> bool {
        !self.ready[class.index()].is_empty()
    }

    pub(super) fn has_for(&self, worker: usize, class: Class) -> bool {
        let mut owned = self.owned[worker].iter().filter_map(|key| self.first(*key));
        self.has_ready(class) || owned.any(|item| item.class() == class)
    }

    fn first(&self, key: OrderingKey) -> Option<&T> {
        self.by_key.get(&key)?.first()
    }

    /// Removes all waiting items, even those with an owned key.
    pub(super) fn drain(&mut self) -> Vec<T> {
        let mut drained = Vec::with_capacity(self.len);
        for ready in self.ready.iter_mut().flat_map(std::mem::take) {
            if let Ready::Item(item) = ready {
                drained.push(item);
            }
        }
        self.by_key.retain(|_, keyed| {
            drained.extend(keyed.waiting.drain(..));
            keyed.owner.is_some() || keyed.reservations > 0
        });
        self.owned.iter_mut().for_each(VecDeque::clear);
        self.len = 0;
        drained
    }

    pub(super) fn put(&mut self, item: T, end: End) {
        self.len += 1;
        match item.ordering_key() {
            Some(key) => drop(self.change(key, end, |keyed| keyed.insert(item, end))),
            None => end.put(&mut self.ready[item.class().index()], Ready::Item(item)),
        }
    }

    /// Changes a key, and moves it to this `end` of the list that it then belongs in. If it became ready, returns which
    /// workers can take it.
    fn change(
        &mut self,
        key: OrderingKey,
        end: End,
        change: impl FnOnce(&mut Keyed<T>),
    ) -> Option<WorkerKind> {
        let keyed = self.by_key.entry(key).or_insert_with(|| Keyed {
            waiting: VecDeque::new(),
            owner: None,
            reservations: 0,
        });
        let before = keyed.listing();
        change(keyed);
        let after = keyed.listing();
        if keyed.waiting.is_empty() && keyed.owner.is_none() && keyed.reservations == 0 {
            self.by_key.remove(&key);
        }
        match before {
            _ if before == after => return None,
            Some(Listing::Ready(class)) => {
                self.ready[class.index()]
                    .retain(|ready| !matches!(ready, Ready::Key(it) if *it == key));
            }
            Some(Listing::Owned(worker)) => self.owned[worker].retain(|owned| *owned != key),
            None => {}
        }
        match after? {
            Listing::Ready(class) => {
                end.put(&mut self.ready[class.index()], Ready::Key(key));
                Some(class.kind)
            }
            Listing::Owned(worker) => {
                self.owned[worker].push_back(key);
                None
            }
        }
    }

    /// Takes the next item of a class, and returns how many entries of its ready list it has overtaken. Prefers the
    /// ready list, so that a busy key does not monopolize its worker.
    ///
    /// The search for a `tenant` is linear, but the prefetch bounds it. Only the first item of a key is considered.
    pub(super) fn take(
        &mut self,
        worker: usize,
        class: Class,
        tenant: Option<&str>,
    ) -> Option<(T, usize)> {
        let matches = |item: &T| tenant.is_none() || item.tenant() == tenant;
        let list = class.index();
        let position = self.ready[list].iter().position(|ready| match ready {
            Ready::Item(item) => matches(item),
            Ready::Key(key) => self.first(*key).is_some_and(matches),
        });
        let (next, overtaken) = match position {
            Some(position) => (self.ready[list].remove(position)?, position),
            None => {
                let position = self.owned[worker].iter().position(|key| {
                    self.first(*key)
                        .is_some_and(|item| item.class() == class && matches(item))
                })?;
                let key = self.owned[worker].remove(position)?;
                (Ready::Key(key), self.ready[list].len())
            }
        };
        let item = match next {
            Ready::Item(item) => item,
            Ready::Key(key) => self.take_keyed(worker, key)?,
        };
        self.len -= 1;
        Some((item, overtaken))
    }

    fn take_keyed(&mut self, worker: usize, key: OrderingKey) -> Option<T> {
        let keyed = self.by_key.get_mut(&key)?;
        let item = keyed.waiting.pop_front()?;
        let (_, taken) = keyed.owner.get_or_insert((worker, 0));
        *taken += 1;
        if keyed.first().is_some() {
            self.owned[worker].push_back(key);
        }
        Some(item)
    }

    /// Records that the owner has finished one item. If the key became ready, returns which workers can take it.
    pub(super) fn release(&mut self, key: OrderingKey, then: End) -> Option<WorkerKind> {
        self.change(key, then, |keyed| {
            let others = keyed.owner.filter(|(_, taken)| *taken > 1);
            keyed.owner = others.map(|(worker, taken)| (worker, taken - 1));
        })
    }

    pub(super) fn reserve(&mut self, key: OrderingKey) {
        self.change(key, End::Back, |keyed| keyed.reservations += 1);
    }

    /// Ends one reservation. If the key became ready, returns which workers can take it.
    pub(super) fn end_reservation(&mut self, key: OrderingKey) -> Option<WorkerKind> {
        self.change(key, End::Back, |keyed| keyed.reservations -= 1)
    }

    /// Removes up to `limit` items that wait for a reserved key, until one does not `fit`. Each of them reserves it too.
    pub(super) fn take_followers(
        &mut self,
        key: OrderingKey,
        limit: usize,
        fits: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        let Some(Keyed {
            waiting,
            reservations: reservations @ 1..,
            ..
        }) = self.by_key.get_mut(&key)
        else {
            return Vec::new();
        };
        let first = waiting.partition_point(|item| item.arrived_at().is_none());
        let count = waiting
            .range(first..)
            .take(limit)
            .take_while(|item| fits(item))
            .count();
        *reservations += count;
        self.len -= count;
        waiting.drain(first..first + count).collect()
    }
}
