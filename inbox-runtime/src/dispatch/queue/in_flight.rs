//! Allows one item per identity to be in flight. Its copies wait until it is done.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Ordered, Queue, Taken};

/// The identities in flight, each with its waiting copies. Only items wait here, never workers, so it cannot deadlock.
pub(crate) struct InFlight<Id, T> {
    copies: Mutex<HashMap<Id, Vec<T>>>,
    queue: Arc<Queue<T>>,
}

impl<Id: Clone + Eq + Hash, T: Ordered> InFlight<Id, T> {
    pub(crate) fn new(queue: Arc<Queue<T>>) -> Arc<Self> {
        Arc::new(Self {
            copies: Mutex::default(),
            queue,
        })
    }

    /// Marks `id` as in flight. If it already is, keeps the item and requeues it when the other one is done.
    pub(crate) fn enter(
        self: &Arc<Self>,
        id: Id,
        item: Taken<T>,
    ) -> Option<(Taken<T>, InFlightGuard<Id, T>)> {
        match self.copies.lock().entry(id.clone()) {
            Entry::Occupied(mut copies) => {
                copies.get_mut().push(item.release());
                None
            }
            Entry::Vacant(free) => {
                free.insert(Vec::new());
                let in_flight = Arc::clone(self);
                Some((item, InFlightGuard { in_flight, id }))
            }
        }
    }

    /// Marks `id` as in flight, unless it already is.
    pub(crate) fn try_enter(self: &Arc<Self>, id: Id) -> Option<InFlightGuard<Id, T>> {
        match self.copies.lock().entry(id.clone()) {
            Entry::Occupied(_) => return None,
            Entry::Vacant(free) => free.insert(Vec::new()),
        };
        let in_flight = Arc::clone(self);
        Some(InFlightGuard { in_flight, id })
    }
}

/// Keeps an identity in flight until it is dropped.
pub(crate) struct InFlightGuard<Id: Clone + Eq + Hash, T: Ordered> {
    in_flight: Arc<InFlight<Id, T>>,
    id: Id,
}

impl<Id: Clone + Eq + Hash, T: Ordered> Drop for InFlightGuard<Id, T> {
    fn drop(&mut self) {
        let copies = self.in_flight.copies.lock().remove(&self.id);
        for copy in copies.unwrap_or_default() {
            self.in_flight.queue.push(copy);
        }
    }
}
