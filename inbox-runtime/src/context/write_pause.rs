//! Lets the application write to SQLite while the inbox has a backlog.
//!
//! SQLite has no queue for its write lock. A waiting connection tries again every 100 ms, so it misses the short gaps
//! between the inbox's transactions until its busy timeout expires.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Long enough for every waiting connection to try once.
const PAUSE: Duration = Duration::from_millis(120);

/// Two pauses fit into sqlx's default busy timeout of 5 seconds.
const MAX_BURST: Duration = Duration::from_secs(2);

pub(super) struct WritePause(Mutex<Burst>);

/// The writes since the last gap of at least [`PAUSE`].
struct Burst {
    start: Instant,
    end: Instant,
}

impl WritePause {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self(Mutex::new(Burst {
            start: now,
            end: now,
        }))
    }

    /// Returns the end of the pause, if one is due. The caller's slot keeps the inbox's other writers out meanwhile.
    pub(super) fn before_write(&self) -> Option<Instant> {
        let (mut burst, now) = (self.0.lock(), Instant::now());
        if now >= burst.end + PAUSE {
            burst.start = now;
        } else if now >= burst.start + MAX_BURST {
            burst.start = now + PAUSE;
        }
        (burst.start > now).then_some(burst.start)
    }

    pub(super) fn after_write(&self) {
        self.0.lock().end = Instant::now();
    }
}
