//! A timeout for tests that tolerates a stalled machine.

use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;

/// The maximum time that is counted between two checks.
const MAX_TICK: Duration = Duration::from_secs(1);

/// A timeout for tests that tolerates a stalled machine.
///
/// An ordinary deadline expires while a laptop is suspended or a host is overloaded, and fails the test. A `TimeLimit`
/// counts such a stall as one second.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # use inbox_runtime::brokers::memory::MemoryBroker;
/// # use inbox_runtime::testing::TimeLimit;
/// # async fn example(broker: MemoryBroker) {
/// let limit = TimeLimit::new(Duration::from_secs(10));
/// limit.wait_for(broker.until_idle()).await.expect("the queue should be empty by now");
/// # }
/// ```
#[derive(Debug)]
pub struct TimeLimit {
    left: Duration,
    last_check: Instant,
}

impl TimeLimit {
    /// Starts a time limit that expires after `time`.
    #[must_use]
    pub fn new(time: Duration) -> Self {
        Self {
            left: time,
            last_check: Instant::now(),
        }
    }

    /// Returns `true` if time is left. Call it at least once a second.
    pub fn has_time_left(&mut self) -> bool {
        let now = Instant::now();
        self.left = self
            .left
            .saturating_sub((now - self.last_check).min(MAX_TICK));
        self.last_check = now;
        !self.left.is_zero()
    }

    /// Returns the future's output, or `None` if the time runs out first.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe if `future` is. Dropping it drops `future`.
    pub async fn wait_for<F: Future>(mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        loop {
            let tick = self.left.min(MAX_TICK);
            match tokio::time::timeout(tick, &mut future).await {
                Ok(output) => return Some(output),
                Err(_) if self.has_time_left() => {}
                Err(_) => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_machine_stall_uses_only_one_second_of_the_limit() {
        let mut time_limit = TimeLimit::new(Duration::from_secs(3));
        tokio::time::advance(Duration::from_secs(1_000)).await;
        assert!(time_limit.has_time_left());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(time_limit.has_time_left());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!time_limit.has_time_left());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_returns_a_timely_result_and_times_out_otherwise() {
        let begun = Instant::now();
        let soon = tokio::time::sleep(Duration::from_millis(2_500));
        let time_limit = TimeLimit::new(Duration::from_secs(3));
        assert_eq!(time_limit.wait_for(soon).await, Some(()));
        let never = std::future::pending::<()>();
        let time_limit = TimeLimit::new(Duration::from_millis(1_500));
        assert_eq!(time_limit.wait_for(never).await, None);
        assert!(begun.elapsed() < Duration::from_millis(4_100));
    }
}
