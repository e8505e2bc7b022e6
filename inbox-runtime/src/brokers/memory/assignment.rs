//! An open subscription to an in-memory queue.

use std::sync::Arc;

use async_trait::async_trait;
use inbox_core::adapter::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use tokio::time::{Instant, sleep_until};

use super::broker::MemoryBroker;
use super::log::{Effect, Settled};
use super::queue::Next;

pub(super) fn new(broker: MemoryBroker, queue: String, id: u32) -> Assignment {
    let session = Arc::new(Session { broker, queue, id });
    Assignment::new(Box::new(MemoryDeliveries(Arc::clone(&session))), session)
}

/// The state shared by both halves of an assignment. Dropping it requeues all unsettled deliveries.
struct Session {
    broker: MemoryBroker,
    queue: String,
    id: u32,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.broker
            .change(&self.queue, |queue| queue.unsubscribe(self.id));
    }
}

struct MemoryDeliveries(Arc<Session>);

#[async_trait]
impl Deliveries for MemoryDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        let Session { broker, queue, id } = &*self.0;
        let mut changed = broker.changes();
        loop {
            // Cancel-safe: nothing is awaited once a delivery is taken.
            let next = broker.lock().queue(queue).take(*id);
            let due = match next {
                Next::Delivery(delivery) => return Ok(Some(*delivery)),
                Next::End => return Ok(None),
                Next::Lost(why) => {
                    return Err(SourceError::new(format!(
                        "lost the memory queue `{queue}`: {why}"
                    )));
                }
                Next::Nothing(due) => due,
            };
            // `changed` fails only without a sender, and the sender lives in `broker`.
            match due {
                Some(due) => tokio::select! {
                    _ = changed.changed() => {}
                    () = sleep_until(due) => {}
                },
                None => {
                    let _ = changed.changed().await;
                }
            }
        }
    }

    async fn stop(&mut self) {
        let Session { broker, queue, id } = &*self.0;
        broker.change(queue, |queue| queue.stop(*id));
    }
}

#[async_trait]
impl Settle for Session {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let Self { broker, queue, id } = self;
        let mut state = broker.lock();
        let mut results = Vec::with_capacity(dispositions.len());
        for (token, disposition) in dispositions {
            state.settles += 1;
            let mut entry = Settled {
                sequence: state.settles,
                at: Instant::now().into_std(),
                queue: queue.clone(),
                message_id: None,
                copy: 0,
                delivery: 0,
                disposition,
                effect: Effect::Gone,
            };
            state
                .queue(queue)
                .settle(*id, token.number(), disposition, &mut entry);
            results.push(match entry.effect {
                Effect::Done | Effect::AckLost | Effect::Dropped => Ok(()),
                Effect::Gone => Err(SettleError::Gone),
                Effect::AlreadySettled => Err(SettleError::Failed(
                    "the delivery was already settled".into(),
                )),
                Effect::UnknownToken => Err(SettleError::Failed(
                    "the token does not belong to this assignment".into(),
                )),
            });
            state.log.push(entry);
        }
        drop(state);
        broker.notify();
        results
    }

    fn is_gone(&self) -> bool {
        self.broker.lock().queue(&self.queue).is_gone(self.id)
    }
}
