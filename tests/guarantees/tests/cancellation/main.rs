//! Whatever is dropped, wherever it waits: no pooled connection is in a transaction or has our settings, effect and claim
//! stand or fall together, and what was not done is done by a later run, once.
//!
//! Three ways to drop, since each reaches another part: the operations of a session, at each of their polls, in a
//! runtime that goes on; the whole runtime of an inbox, at each packet between it and its database (SQLite has none, MariaDB is
//! asked five times as often: at every fifth); and the future of `run_until`, at every third of those places.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod assertions;
mod inboxes;
mod public;
mod sessions;
