//! Runs an inbox in the background of a test.

use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::monitor::{Monitor, ShutdownReport};
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Inbox, InboxBuilder, InboxDatabase};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::waiting::{LIMIT, eventually};

/// A delay that does not slow a test down.
const SHORT_DELAY: Duration = Duration::from_millis(20);

/// The methods that tests add to [`InboxBuilder`].
pub trait BuilderExt {
    /// Sets the default retry policy with a first delay of 20 ms.
    #[must_use]
    fn fast_retries(self) -> Self;

    /// Polls the database every 50 ms.
    #[must_use]
    fn fast_polls(self) -> Self;

    /// Builds the inbox, and runs it in the background.
    fn start(self) -> BoxFuture<'static, Running>;
}

impl<Db: InboxDatabase> BuilderExt for InboxBuilder<Db> {
    fn fast_retries(self) -> Self {
        self.retry(RetryPolicy::default().first_delay(SHORT_DELAY))
    }

    fn fast_polls(self) -> Self {
        self.poll_interval(Duration::from_millis(50))
    }

    fn start(self) -> BoxFuture<'static, Running> {
        Box::pin(async { Running::start(self.build().await.expect("failed to build the inbox")) })
    }
}

/// An inbox that runs in the background until it is stopped.
#[derive(Debug)]
pub struct Running {
    monitor: Monitor,
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<ShutdownReport>,
}

impl Running {
    /// Starts an inbox that is already built. Most tests use [`BuilderExt::start`].
    #[must_use]
    pub fn start<Db: InboxDatabase>(inbox: Inbox<Db>) -> Self {
        let monitor = inbox.monitor();
        let (stop, stopped) = oneshot::channel::<()>();
        let task = tokio::spawn(inbox.run_until(async {
            let _ = stopped.await;
        }));
        Self {
            monitor,
            stop: Some(stop),
            task,
        }
    }

    /// Returns the inbox's counters and health, which stay readable after it has stopped.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Waits until the inbox has reached its database and opened its sources.
    pub async fn until_ready(&self) {
        eventually("the inbox is ready", || async {
            self.monitor.health().is_ready()
        })
        .await;
    }

    /// Shuts the inbox down, and waits up to a minute for it to finish.
    pub async fn stop(mut self) -> ShutdownReport {
        drop(self.stop.take());
        TimeLimit::new(LIMIT)
            .wait_for(self.task)
            .await
            .expect("the inbox did not stop")
            .expect("the inbox panicked")
    }
}
