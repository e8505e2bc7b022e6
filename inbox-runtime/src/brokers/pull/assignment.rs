//! An assignment's fetch and extend tasks, and its receiving and settling halves.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use inbox_core::adapter::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use super::state::{PullState, Settling};
use super::{PullBroker, PullOptions, SettleResults};
use crate::brokers::common::NACK;

/// How long a stop waits for open fetches. A fetch that has messages returns sooner.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a stop waits for the confirmations of earlier acks. The inbox gives the whole stop five seconds.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(4);

/// Starts fetching. Dropping both halves of the assignment ends its tasks.
pub(crate) fn open<B: PullBroker>(
    broker: Arc<B>,
    state: Arc<PullState<B::Handle>>,
    options: PullOptions,
) -> Assignment {
    if let Some(lease) = options.lease {
        tokio::spawn(extend(Arc::clone(&broker), Arc::clone(&state), lease));
    }
    let (sender, fetched) = mpsc::unbounded_channel();
    let fetcher = fetch(Arc::clone(&broker), Arc::clone(&state), options, sender);
    let settler = Arc::new(Settler { broker, state });
    Assignment::new(
        Box::new(Receiver {
            settler: Arc::clone(&settler),
            fetched,
            fetcher: Some(tokio::spawn(fetcher)),
        }),
        settler,
    )
}

/// Keeps the prefetch full until the assignment stops.
async fn fetch<B: PullBroker>(
    broker: Arc<B>,
    state: Arc<PullState<B::Handle>>,
    options: PullOptions,
    sender: mpsc::UnboundedSender<Delivery>,
) {
    let broker = &*broker;
    let mut fetches = FuturesUnordered::new();
    let (mut requested, mut max_fetches) = (0, 1);
    let mut linger_until = Instant::now();
    while !state.stopped.is_cancelled() {
        let room = match state.is_full() {
            true => broker.outstanding(),
            false => state.room(),
        };
        let limit = room.saturating_sub(requested).min(options.max_batch);
        let may_fetch_few = limit > 0 && fetches.is_empty();
        if (limit >= options.min_batch && fetches.len() < max_fetches)
            || (may_fetch_few && linger_until <= Instant::now())
        {
            requested += limit;
            fetches.push(broker.fetch(limit).map(move |result| (limit, result)));
            continue;
        }
        let (limit, result) = tokio::select! {
            biased;
            () = state.stopped.cancelled() => break,
            Some(finished) = fetches.next() => finished,
            () = state.room_freed.notified() => continue,
            () = sleep_until(linger_until), if may_fetch_few => continue,
        };
        let messages = result.unwrap_or_else(|error| {
            state.fail(error);
            Vec::new()
        });
        requested -= limit;
        let has_backlog = messages.len() >= limit;
        max_fetches = if has_backlog { options.max_fetches } else { 1 };
        let now = Instant::now();
        for (handle, delivery) in messages {
            linger_until = now + options.linger;
            state.insert(&delivery, handle, now);
            let _ = sender.send(delivery);
        }
    }
    drop(sender);

    // A broker may serve a fetch after its client disconnects, which would hide those messages for a whole lease.
    let mut open = fetches.len();
    let nack_late_messages = |(_, result): (_, Result<Vec<_>, _>)| {
        open -= 1;
        // Without the delay, the open fetches would pass messages to each other, and the broker counts each delivery.
        let delay = match open {
            0 => Duration::ZERO,
            _ => options.long_poll,
        };
        let late = result.unwrap_or_default().into_iter();
        let late: Vec<_> = late.map(|(handle, _)| (handle, delay)).collect();
        async move {
            if !late.is_empty() {
                broker.nack(late).await;
            }
        }
    };
    fetches.for_each_concurrent(None, nack_late_messages).await;
}

/// Extends each lease before a third of it has passed, until the assignment ends.
async fn extend<B: PullBroker>(broker: Arc<B>, state: Arc<PullState<B::Handle>>, lease: Duration) {
    let period = (lease / 6).max(Duration::from_millis(1));
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while state
        .ended
        .run_until_cancelled(ticks.tick())
        .await
        .is_some()
    {
        let _extending = state.extending.lock().await;
        broker.extend(state.take_due(period)).await;
    }
}

struct Settler<B: PullBroker> {
    broker: Arc<B>,
    state: Arc<PullState<B::Handle>>,
}

impl<B: PullBroker> Drop for Settler<B> {
    fn drop(&mut self) {
        self.state.ended.cancel();
    }
}

#[async_trait]
impl<B: PullBroker> Settle for Settler<B> {
    async fn settle(&self, dispositions: Vec<(SettleToken, Disposition)>) -> SettleResults {
        let mut results: SettleResults = Vec::new();
        results.resize_with(dispositions.len(), || Err(SettleError::Gone));
        if self.is_gone() {
            return results;
        }
        let mut settling = Settling::new(&self.state);
        let (mut acks, mut nacks) = (Vec::new(), Vec::new());
        for (index, (token, disposition)) in dispositions.into_iter().enumerate() {
            match (settling.take(&token), disposition) {
                (None, _) => {}
                (Some(handle), Disposition::Ack) => {
                    acks.push(handle);
                    results[index] = Ok(());
                }
                (Some(handle), Disposition::Nack { delay: Some(delay) }) => {
                    nacks.push((index, (handle, delay)));
                }
                // Also for variants added later: a redelivery is always safe.
                (Some(handle), _) => nacks.push((index, (handle, Duration::ZERO))),
            }
        }
        let (nacked, nacks): (Vec<_>, Vec<_>) = nacks.into_iter().unzip();
        let acking = async {
            if acks.is_empty() {
                return;
            }
            Arc::clone(&self.broker).ack(acks).await;
            if self.state.stopped.is_cancelled() {
                // The process may exit right after this.
                self.state.unconfirmed.wait().await;
            }
        };
        let nacking = async {
            if nacks.is_empty() {
                return Vec::new();
            }
            self.state.wait_for_extension().await;
            self.broker.nack(nacks).await
        };
        let ((), nacks) = tokio::join!(acking, nacking);
        for (index, result) in nacked.into_iter().zip(nacks) {
            results[index] = result;
        }
        drop(settling);
        if self.state.stopped.is_cancelled() && self.state.is_settled() {
            self.broker.leave().await;
        }
        results
    }

    fn is_gone(&self) -> bool {
        self.state.ended.is_cancelled() || self.broker.is_disconnected()
    }
}

struct Receiver<B: PullBroker> {
    settler: Arc<Settler<B>>,
    fetched: mpsc::UnboundedReceiver<Delivery>,
    /// `None` after a stop.
    fetcher: Option<JoinHandle<()>>,
}

#[async_trait]
impl<B: PullBroker> Deliveries for Receiver<B> {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        // The fetcher closes the channel when the assignment stops or fails.
        let delivery = self.fetched.recv().await;
        match self.settler.state.error.get() {
            Some(error) => Err(SourceError::new(error)),
            None => Ok(delivery),
        }
    }

    async fn stop(&mut self) {
        let Some(fetcher) = self.fetcher.take() else {
            return;
        };
        let Settler { broker, state } = &*self.settler;
        state.stopped.cancel();
        // Wait before nacking, because an open fetch would receive the nacked messages again.
        let (confirmed, ..) = tokio::join!(
            timeout(CONFIRMATION_TIMEOUT, state.unconfirmed.wait()),
            broker.stop(),
            timeout(STOP_TIMEOUT, fetcher)
        );
        if confirmed.is_err() {
            tracing::warn!(
                "the broker did not confirm the last acks; their messages may be redelivered"
            );
        }
        let untaken = std::iter::from_fn(|| self.fetched.try_recv().ok());
        let untaken = untaken.map(|delivery| (delivery.token, NACK)).collect();
        self.settler.settle(untaken).await;
    }
}
