//! Runs an inbox in the background of a test.

use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Inbox, InboxDatabase, ShutdownReport};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::waiting::LIMIT;

/// An inbox that runs in the background until it is stopped.
#[derive(Debug)]
pub struct Running {
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<ShutdownReport>,
}

impl Running {
    /// Starts an inbox.
    #[must_use]
    pub fn start<Db: InboxDatabase>(inbox: Inbox<Db>) -> Self {
        let (stop, stopped) = oneshot::channel::<()>();
        let task = tokio::spawn(inbox.run_until(async {
            let _ = stopped.await;
        }));
        Self {
            stop: Some(stop),
            task,
        }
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
