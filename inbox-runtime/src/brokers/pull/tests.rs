use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use inbox_core::Envelope;
use inbox_core::adapter::{Assignment, Delivery, Disposition, SettleToken};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Fetched, PullBroker, PullOptions, PullState, SettleResults, open};
use crate::brokers::common::{MAX_UNSETTLED_BYTES, NACK, next_token};

/// How long the fake broker takes for a request.
const ROUND_TRIP: Duration = Duration::from_secs(1);

/// An endless queue that logs each request when it completes.
struct Fake {
    state: Arc<PullState<u32>>,
    payload: Bytes,
    delivered: AtomicU32,
    log: Mutex<Vec<String>>,
}

impl Fake {
    async fn request(&self, entry: String, time: Duration, count: usize) -> SettleResults {
        sleep(time).await;
        self.log.lock().push(entry);
        (0..count).map(|_| Ok(())).collect()
    }

    /// Returns the requests that completed until `time` from now.
    async fn requests(&self, time: Duration) -> Vec<String> {
        sleep(time).await;
        std::mem::take(&mut self.log.lock())
    }
}

#[async_trait]
impl PullBroker for Fake {
    type Handle = u32;

    async fn fetch(&self, limit: usize) -> Result<Fetched<u32>, String> {
        self.log.lock().push(format!("fetch {limit}"));
        let message = |_| {
            let handle = self.delivered.fetch_add(1, Ordering::Relaxed);
            (
                handle,
                Delivery::new(Envelope::new(self.payload.clone()), next_token()),
            )
        };
        Ok((0..limit).map(message).collect())
    }

    async fn ack(self: Arc<Self>, handles: Vec<u32>) {
        let permit = self.state.unconfirmed.reserve(handles.len()).await;
        tokio::spawn(async move {
            self.request(format!("ack {handles:?}"), ROUND_TRIP, 0)
                .await;
            drop(permit);
        });
    }

    async fn nack(&self, handles: Vec<(u32, Duration)>) -> SettleResults {
        let entry = format!("nack {handles:?}");
        self.request(entry, ROUND_TRIP, handles.len()).await
    }

    async fn extend(&self, handles: Vec<u32>) {
        if !handles.is_empty() {
            let entry = format!("extend {handles:?}");
            self.request(entry, ROUND_TRIP * 5, 0).await;
        }
    }
}

fn start(prefetch: usize, options: PullOptions) -> (Arc<Fake>, Assignment) {
    start_with(Bytes::new(), prefetch, options)
}

fn start_with(payload: Bytes, prefetch: usize, options: PullOptions) -> (Arc<Fake>, Assignment) {
    let prefetch = NonZeroUsize::new(prefetch).unwrap();
    let state = PullState::new(prefetch, prefetch);
    let broker = Arc::new(Fake {
        state: Arc::clone(&state),
        payload,
        delivered: AtomicU32::new(0),
        log: Mutex::default(),
    });
    (Arc::clone(&broker), open(broker, state, options))
}

async fn next(assignment: &mut Assignment) -> SettleToken {
    assignment.deliveries.next().await.unwrap().unwrap().token
}

#[tokio::test(start_paused = true)]
async fn a_slot_is_refilled_after_its_ack_and_a_small_fetch_lingers() {
    let options = PullOptions {
        min_batch: 2,
        linger: ROUND_TRIP * 10,
        ..PullOptions::default()
    };
    let (broker, mut assignment) = start(4, options);
    for _ in 0..3 {
        let ack = (next(&mut assignment).await, Disposition::Ack);
        assignment.settle.settle(vec![ack]).await;
        sleep(ROUND_TRIP * 2).await;
    }
    assert_eq!(
        broker.requests(ROUND_TRIP).await,
        ["fetch 4", "ack [0]", "fetch 2", "ack [1]", "ack [2]"]
    );
    assert_eq!(broker.requests(ROUND_TRIP * 100).await, ["fetch 1"]);
}

#[tokio::test(start_paused = true)]
async fn no_extension_reaches_the_broker_after_a_nack() {
    let options = PullOptions {
        lease: Some(ROUND_TRIP * 60),
        ..PullOptions::default()
    };
    let (broker, mut assignment) = start(2, options);
    let (first, _second) = (next(&mut assignment).await, next(&mut assignment).await);
    assignment.deliveries.stop().await;
    // The first extension starts after 10 round trips and takes 5.
    assert_eq!(broker.requests(ROUND_TRIP * 11).await, ["fetch 2"]);
    assignment.settle.settle(vec![(first, NACK)]).await;
    assert_eq!(
        broker.requests(ROUND_TRIP * 10).await,
        ["extend [0, 1]", "nack [(0, 0ns)]", "extend [1]"]
    );
    drop(assignment);
    assert_eq!(broker.requests(ROUND_TRIP * 100).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn large_messages_stop_the_fetching_before_the_prefetch_is_full() {
    let payload = vec![0; MAX_UNSETTLED_BYTES / 2].into();
    let options = PullOptions {
        max_batch: 1,
        ..PullOptions::default()
    };
    let (broker, mut assignment) = start_with(payload, 10, options);
    assert_eq!(broker.requests(ROUND_TRIP).await, ["fetch 1"; 2]);
    let ack = (next(&mut assignment).await, Disposition::Ack);
    assignment.settle.settle(vec![ack]).await;
    assert_eq!(
        broker.requests(ROUND_TRIP * 2).await,
        ["fetch 1", "ack [0]"]
    );
}

#[tokio::test(start_paused = true)]
async fn acks_wait_for_confirmations_only_at_their_limit_and_after_a_stop() {
    let (broker, mut assignment) = start(2, PullOptions::default());
    let confirmed = || {
        broker
            .log
            .lock()
            .iter()
            .filter(|it| it.starts_with("ack"))
            .count()
    };
    for is_over_limit in [false, false, true] {
        let ack = (next(&mut assignment).await, Disposition::Ack);
        assignment.settle.settle(vec![ack]).await;
        assert_eq!(confirmed() > 0, is_over_limit);
    }

    // With the whole prefetch taken, the stop has nothing to nack, which would also take a round trip.
    let in_flight = [next(&mut assignment).await, next(&mut assignment).await];
    assignment.deliveries.stop().await;
    assert_eq!(confirmed(), 3);
    assignment
        .settle
        .settle(in_flight.map(|token| (token, Disposition::Ack)).into())
        .await;
    assert_eq!(confirmed(), 4);
}
