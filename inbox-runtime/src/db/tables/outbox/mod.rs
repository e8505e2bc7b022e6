//! The outbox table. One rule preserves the order per key: a message is sent only after the previous one was confirmed.
//!
//! A failed row blocks its ordering key. It gets a `blocked_key`, and so do the rows that queue behind it, which keeps
//! them out of the scan for pending rows. The statement that reads a row also decides whether it may be sent, so a
//! relay with stale results can send duplicates, but never out of order. `next_attempt_at` only says when to read a
//! key's queue again. The first row of each queue has one, unless it is dead.
//!
//! A local message takes the same path, but is deleted as soon as it is sent.
//!
//! Rows that an operator sends again follow the rules in `resend.rs` instead.

pub(in crate::db) mod plain;
pub(in crate::db) mod poll;
pub(in crate::db) mod record;
mod resend;
pub(in crate::db) mod rows;
mod take;

pub use poll::OutboxSize;
pub(crate) use poll::{OutboxPoll, OutboxPosition};
pub(crate) use record::PublishOutcome;
pub use resend::ResendReport;
pub(crate) use rows::OutboxRows;
pub use rows::OutboxState;
pub(in crate::db) use rows::RELAY_LOCK;
pub(crate) use take::{DueFilter, OutboxKind, OutboxMessage, ResendPosition, Round};
