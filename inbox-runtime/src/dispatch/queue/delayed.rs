//! Holds items until they are due or the shutdown begins, then returns them to the queue.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Ordered, Queue};

pub(crate) struct Delayed<T> {
    queue: Arc<Queue<T>>,
    timers: TaskTracker,
    stop: CancellationToken,
}

impl<T: Ordered + Send + 'static> Delayed<T> {
    pub(crate) fn new(queue: Arc<Queue<T>>, stop: CancellationToken) -> Self {
        Self {
            queue,
            timers: TaskTracker::new(),
            stop,
        }
    }

    pub(crate) fn push(&self, item: T, delay: Duration) {
        let queue = Arc::clone(&self.queue);
        let stop = self.stop.clone();
        self.timers.spawn(async move {
            stop.run_until_cancelled(tokio::time::sleep(delay)).await;
            queue.push(item);
        });
    }

    /// Waits until every item is back in the queue.
    pub(crate) async fn emptied(&self) {
        self.timers.close();
        self.timers.wait().await;
    }
}
