//! Keeps items until they are due or the shutdown begins, then submits them again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) struct Delayed<T> {
    submit: Arc<dyn Fn(T) + Send + Sync>,
    timers: TaskTracker,
    stop: CancellationToken,
}

impl<T: Send + 'static> Delayed<T> {
    pub(crate) fn new(submit: impl Fn(T) + Send + Sync + 'static, stop: CancellationToken) -> Self {
        Self {
            submit: Arc::new(submit),
            timers: TaskTracker::new(),
            stop,
        }
    }

    pub(crate) fn push(&self, item: T, delay: Duration) {
        let submit = Arc::clone(&self.submit);
        let stop = self.stop.clone();
        let waiting = async move {
            stop.run_until_cancelled(tokio::time::sleep(delay)).await;
            submit(item);
        };
        self.timers.spawn(waiting.boxed());
    }

    /// Waits until every item has been submitted.
    pub(crate) async fn emptied(&self) {
        self.timers.close();
        self.timers.wait().await;
    }
}
