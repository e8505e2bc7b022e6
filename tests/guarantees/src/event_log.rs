//! Captures the inbox's log during a test.

use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, NoSubscriber};
use tracing_subscriber::util::SubscriberInitExt as _;

/// Log events as lines of text.
#[derive(Debug, Clone, Default)]
pub struct EventLog(Arc<Mutex<Vec<u8>>>);

impl EventLog {
    /// Captures this thread's log until the guard is dropped. The test must use a single-threaded runtime.
    pub fn of_thread() -> (Self, DefaultGuard) {
        // With only one subscriber, tracing caches whether an event is enabled from the first thread that reaches it.
        // That could be another test's thread, where the event is disabled.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| NoSubscriber::new().into());

        let log = Self::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter("warn,inbox_runtime=trace,inbox_core=trace,async_nats=debug")
            .with_ansi(false)
            .with_writer(move || writer.clone());
        (log, subscriber.set_default())
    }

    /// Returns everything logged so far.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }
}

impl io::Write for EventLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
