//! Waiting for a condition, with a deadline.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::testing::TimeLimit;
use tokio::task::block_in_place;

/// How long a test waits for an expected event.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// The range of the delay between two checks of a condition.
const MIN_DELAY: Duration = Duration::from_millis(20);
const MAX_DELAY: Duration = Duration::from_millis(200);

/// Waits until `condition` holds. Panics after a minute.
///
/// The checks become rarer the longer it waits, so that a slow machine does not also get more queries. A state that
/// passes by itself can therefore be missed: block the code under test in it.
pub async fn eventually<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let (mut time_limit, begun) = (TimeLimit::new(LIMIT), Instant::now());
    while !condition().await {
        assert!(time_limit.has_time_left(), "not within a minute: {what}");
        let delay = begun.elapsed() / 4;
        tokio::time::sleep(delay.clamp(MIN_DELAY, MAX_DELAY)).await;
    }
}

/// Blocks at a fail point until `flag` is set. Panics after a minute.
pub fn wait_for(flag: &AtomicBool) {
    let mut time_limit = TimeLimit::new(LIMIT);
    block_in_place(|| {
        while !flag.load(Ordering::SeqCst) {
            assert!(time_limit.has_time_left(), "held for a minute");
            std::thread::sleep(Duration::from_millis(5));
        }
    });
}

/// Waits until all messages in the in-memory broker are acked. Panics after a minute without an ack.
pub async fn all_acked(broker: &MemoryBroker) {
    let mut acks = 0;
    while TimeLimit::new(LIMIT)
        .wait_for(broker.until_idle())
        .await
        .is_none()
    {
        let settled = broker.settled();
        let now = settled
            .iter()
            .filter(|one| one.disposition == Disposition::Ack)
            .count();
        assert!(now > acks, "the broker did not become idle");
        acks = now;
    }
}
