//! A thread that owns a librdkafka client, and should end before the process does.
//!
//! OpenSSL frees its global state when the process exits, and each thread's state when that thread ends. If both happen
//! at once, the heap is corrupted and the process aborts. librdkafka also uses OpenSSL for plaintext connections.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

/// A client that takes longer to close is waiting for a broker, which must not hold up the exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Dropping this waits for the thread in a blocking task, and the runtime's shutdown waits for that task.
///
/// Its owner must tell the thread to end first.
pub(super) struct ClientThread(Option<Ending>);

impl ClientThread {
    pub(super) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (running, ended) = mpsc::channel();
        let builder = std::thread::Builder::new().name(name.to_owned());
        let thread = builder.spawn(move || {
            run();
            drop(running);
        })?;
        Ok(Self(Some(Ending {
            thread: Some(thread),
            ended: Mutex::new(ended),
        })))
    }
}

impl Drop for ClientThread {
    fn drop(&mut self) {
        let ending = self.0.take();
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(|| drop(ending))),
            Err(_) => drop(ending),
        }
    }
}

/// Waits when it is dropped, because a runtime that shuts down drops the blocking tasks that have not started.
struct Ending {
    thread: Option<JoinHandle<()>>,
    /// The mutex only makes this `Sync`.
    ended: Mutex<mpsc::Receiver<()>>,
}

impl Drop for Ending {
    fn drop(&mut self) {
        let ended = self.ended.get_mut();
        if ended.recv_timeout(CLOSE_TIMEOUT) == Err(RecvTimeoutError::Disconnected) {
            // Only a join also waits for the destructors of the thread's local state.
            drop(self.thread.take().map(JoinHandle::join));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use super::*;

    /// Stands for OpenSSL's state of one thread.
    struct SlowToFree(#[expect(dead_code, reason = "only its count is read")] Arc<()>);

    impl Drop for SlowToFree {
        fn drop(&mut self) {
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    thread_local!(static STATE: Cell<Option<SlowToFree>> = const { Cell::new(None) });

    fn runtime() -> tokio::runtime::Runtime {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.build().unwrap()
    }

    #[test]
    fn the_thread_has_freed_its_state_when_the_runtime_is_gone() {
        let owners: [fn(ClientThread); 3] = [
            |thread| runtime().block_on(async { drop(thread) }),
            |thread| {
                runtime().spawn(async {
                    std::future::pending::<()>().await;
                    drop(thread);
                });
            },
            drop,
        ];
        for (number, own) in owners.into_iter().enumerate() {
            let count = Arc::new(());
            let state = SlowToFree(Arc::clone(&count));
            own(ClientThread::spawn("test", || STATE.set(Some(state))).unwrap());
            assert_eq!(Arc::strong_count(&count), 1, "owner {number}");
        }
    }

    #[test]
    fn a_thread_that_is_stuck_does_not_keep_the_runtime_from_ending() {
        let (release, released) = mpsc::channel();
        let thread = ClientThread::spawn("test", move || _ = released.recv()).unwrap();
        runtime().block_on(async { drop(thread) });
        assert_eq!(release.send(()), Ok(()), "the thread was still waiting");
    }
}
