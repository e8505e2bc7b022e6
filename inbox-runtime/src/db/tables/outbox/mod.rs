//! The outbox table. One rule preserves the order per key: a message is sent only after the previous one was confirmed.
//!
//! ```text
//!  write ─► pending ─────────────────────────────────────┬─► sent
//!    │         │ it failed, or its key is blocked        │
//!    ▼         ▼                                         │
//! scheduled ► waiting ── next_attempt_at is reached ─────┘
//!              ▲  │ it failed permanently
//!        retry │  ▼
//!              dead
//! ```
//!
//! A failed row blocks its ordering key. It gets a `blocked_key`, and so do the rows that queue behind it, which keeps
//! them out of the scan for pending rows. The statement that reads a row also decides whether it may be sent, so a
//! relay with stale results can send duplicates, but never out of order. `next_attempt_at` only says when to read a
//! key's queue again. The first row of each queue has one, unless it is dead.
//!
//! A local message takes the same path, but is deleted as soon as it is sent.
//!
//! Rows that an operator sends again follow the rules in `resend.rs` instead.

#[cfg(feature = "admin")]
mod operator;
mod plain;
mod record;
mod resend;
mod rows;
mod status;
mod take;

#[cfg(feature = "admin")]
pub use operator::OutboxEntry;
pub(crate) use record::PublishOutcome;
pub use resend::ResendReport;
pub(crate) use rows::OutboxRows;
pub use rows::OutboxState;
pub(in crate::db) use rows::RELAY_LOCK;
pub use status::OutboxSize;
pub(crate) use status::{OutboxPosition, OutboxStatus};
pub(crate) use take::{OutboxMessage, ResendPosition, Round};
