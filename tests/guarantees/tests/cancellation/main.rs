//! Cancel safety. After a future is dropped at any await point, pooled connections are clean, effects and claims match,
//! and a later run finishes the remaining work exactly once.
//!
//! The tests drop three things, because each reaches different code:
//!
//! - A session's operations, at each poll, while the runtime keeps running.
//! - An inbox's whole runtime, at each database packet. MariaDB uses every fifth packet, and SQLite has no packets.
//! - The `run_until` future, at every third of those points.
//!
//! The last two use a seventh of their points unless `INBOX_TEST_EVERY_PACKET` is set, as in `tests/run --matrix`.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

mod assertions;
mod inboxes;
mod public;
mod sessions;
