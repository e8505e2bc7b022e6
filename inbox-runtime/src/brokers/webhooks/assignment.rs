//! Requests that wait to be settled, and the assignments that deliver them.
//!
//! A request is kept even if its peer stops waiting for the response, because that peer may never send it again. It
//! keeps its part of `max_buffered` too, which limits how many pile up if the inbox stalls.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::Envelope;
use inbox_core::adapter::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use crate::brokers::common::next_token;

pub(super) type OnRejected = Box<dyn Fn(u16) + Send>;

/// How long a request waits for the source to open, because the server and the inbox start concurrently.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// The requests of one endpoint, keyed by token.
#[derive(Default)]
pub(super) struct Requests {
    state: Mutex<State>,
    arrived: Notify,
    /// Receives the status of each rejected request, for the latest inbox that was built with this source.
    pub(super) on_rejected: Mutex<Option<OnRejected>>,
}

#[derive(Default)]
struct State {
    queued: BTreeMap<u64, (Envelope, Waiting)>,
    delivered: BTreeMap<u64, Delivered>,
    last_delivered: u64,
    /// The number of assignments that still accept requests.
    open_assignments: usize,
}

struct Waiting {
    peer: oneshot::Sender<Disposition>,
    /// The request's part of `max_buffered`.
    _room: OwnedSemaphorePermit,
}

struct Delivered {
    waiting: Waiting,
    /// The request's prefetch slot, which also identifies the assignment that owns it.
    slot: OwnedSemaphorePermit,
}

impl Requests {
    /// Waits for the disposition, or returns `None` if no assignment is open.
    ///
    /// Dropping the future does not withdraw the request.
    pub(super) async fn submit(
        &self,
        envelope: Envelope,
        room: OwnedSemaphorePermit,
    ) -> Option<Disposition> {
        let (peer, mut outcome) = oneshot::channel();
        let (number, is_open) = {
            let mut state = self.state.lock();
            let (number, waiting) = (next_token().number(), Waiting { peer, _room: room });
            state.queued.insert(number, (envelope, waiting));
            (number, state.open_assignments > 0)
        };
        self.arrived.notify_waiters();
        if !is_open {
            if let Ok(outcome) = tokio::time::timeout(OPEN_TIMEOUT, &mut outcome).await {
                return outcome.ok();
            }
            let mut state = self.state.lock();
            if state.open_assignments == 0 {
                state.queued.remove(&number);
            }
        }
        outcome.await.ok()
    }

    pub(super) fn open(self: &Arc<Self>, prefetch: NonZeroUsize) -> Assignment {
        self.state.lock().open_assignments += 1;
        let session = Arc::new(Session {
            requests: Arc::clone(self),
            slots: Arc::new(Semaphore::new(prefetch.get().min(Semaphore::MAX_PERMITS))),
        });
        Assignment::new(Box::new(WebhookDeliveries(Arc::clone(&session))), session)
    }
}

struct WebhookDeliveries(Arc<Session>);

impl WebhookDeliveries {
    fn close(&mut self) {
        let Session { requests, slots } = &*self.0;
        if slots.is_closed() {
            return;
        }
        slots.close();
        let mut state = requests.state.lock();
        state.open_assignments -= 1;
        if state.open_assignments == 0 {
            state.queued.clear();
        }
    }
}

#[async_trait]
impl Deliveries for WebhookDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        let Session { requests, slots } = &*self.0;
        let Ok(slot) = Arc::clone(slots).acquire_owned().await else {
            return Ok(None);
        };
        loop {
            let arrived = requests.arrived.notified();
            {
                let mut state = requests.state.lock();
                if let Some((number, (envelope, waiting))) = state.queued.pop_first() {
                    state.delivered.insert(number, Delivered { waiting, slot });
                    state.last_delivered = number;
                    return Ok(Some(Delivery::new(envelope, SettleToken::new(number))));
                }
            }
            arrived.await;
        }
    }

    async fn stop(&mut self) {
        self.close();
    }
}

impl Drop for WebhookDeliveries {
    fn drop(&mut self) {
        self.close();
    }
}

struct Session {
    requests: Arc<Requests>,
    /// Closed when the assignment is stopped.
    slots: Arc<Semaphore>,
}

impl Session {
    fn owns(&self, request: &Delivered) -> bool {
        Arc::ptr_eq(request.slot.semaphore(), &self.slots)
    }

    fn settle_one(&self, number: u64, disposition: Disposition) -> Result<(), SettleError> {
        let mut state = self.requests.state.lock();
        let is_foreign = state
            .delivered
            .get(&number)
            .is_some_and(|request| !self.owns(request));
        if is_foreign || number > state.last_delivered {
            return Err(SettleError::Gone);
        }
        let request = state.delivered.remove(&number);
        drop(state);
        // It is not an error if the peer has disconnected.
        if let Some(request) = request {
            let _ = request.waiting.peer.send(disposition);
        }
        Ok(())
    }
}

#[async_trait]
impl Settle for Session {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        dispositions
            .into_iter()
            .map(|(token, disposition)| self.settle_one(token.number(), disposition))
            .collect()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut state = self.requests.state.lock();
        state.delivered.retain(|_, request| !self.owns(request));
    }
}
