//! Cancel safety. After a future is dropped at any await point, pooled connections are clean, effects and claims match,
//! and a later run finishes the remaining work exactly once.
//!
//! The tests drop three things, because each reaches different code:
//!
//! - A session's operations, at each poll, while the runtime keeps running.
//! - An inbox's whole runtime, at each database packet. MariaDB uses every fifth packet, and SQLite has no packets.
//! - The `run_until` future, at every third of those points.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

mod assertions;
mod inboxes;
mod public;
mod sessions;

/// Returns how many drop points the long tests advance at a time. `tests/run --matrix` tries all of them.
fn sampling_step() -> usize {
    match std::env::var_os("INBOX_TEST_EVERY_PACKET") {
        Some(_) => 1,
        None => 7,
    }
}
