//! Lets the application write to SQLite while the inbox has a backlog.
//!
//! SQLite has no queue for its write lock. A waiting connection tries again every 100 ms, so it misses the short gaps
//! between the inbox's transactions until its busy timeout expires. Writers that try at the same time miss each other's
//! gaps too, so a pause goes on while they commit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::Pool;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use crate::connection::Checkout;
use crate::db::InboxDatabase;
use crate::task::timeout;

/// Long enough for every waiting connection to try once.
const QUIET: Duration = Duration::from_millis(120);

/// A burst, a handler that takes a second, and a whole pause fit into sqlx's default busy timeout of 5 seconds.
const MAX_BURST: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_millis(1500);

pub(super) struct WritePause(Mutex<Burst>);

/// The writes since the last pause.
struct Burst {
    start: Instant,
    end: Instant,
}

/// A background task's turn to write.
pub(crate) struct WriteTurn {
    pub(super) pause: Arc<WritePause>,
    pub(super) _slot: OwnedSemaphorePermit,
}

impl Drop for WriteTurn {
    fn drop(&mut self) {
        self.pause.after_write();
    }
}

impl WritePause {
    pub(super) fn new() -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self(Mutex::new(Burst {
            start: now,
            end: now,
        })))
    }

    /// Pauses if that is due. The caller's slot keeps the inbox's other writers out meanwhile. Cancel safe.
    pub(super) async fn before_write<Db: InboxDatabase>(&self, pool: &Pool<Db>) {
        let now = Instant::now();
        let Burst { start, end } = *self.0.lock();
        if now < end + QUIET {
            if now < start + MAX_BURST {
                return;
            }
            // The writers that have waited may also hold all of the pool's connections.
            if let Ok(Err(_)) = timeout(MAX_PAUSE, until_quiet(pool)).await {
                sleep(QUIET).await;
            }
        }
        self.0.lock().start = Instant::now();
    }

    pub(super) fn after_write(&self) {
        self.0.lock().end = Instant::now();
    }
}

/// Waits until no other connection has committed for a while.
async fn until_quiet<Db: InboxDatabase>(pool: &Pool<Db>) -> sqlx::Result<()> {
    let began = Instant::now();
    let mut conn = Checkout::with_own_limits(pool).await?;
    let mut seen = Db::commits_of_others(conn.get()).await?;
    // It ends before the caller's timeout, which would close the connection.
    while began.elapsed() + 2 * QUIET < MAX_PAUSE {
        sleep(QUIET).await;
        let now = Db::commits_of_others(conn.get()).await?;
        if std::mem::replace(&mut seen, now) == now {
            break;
        }
    }
    conn.finish().await
}
