//! Messages to publish. Order per key rests on one rule: a message is sent only after the one before it was confirmed.
//!
//! ```text
//!  write ─► pending ─────────────────────────────────────┬─► sent
//!    │         │ it failed, or its key is held           │
//!    ▼         ▼                                         │
//!  delayed ─► waiting ── next_attempt_at has come ───────┘
//!              ▲  │ it will never go out
//!        retry │  ▼
//!              dead
//! ```
//!
//! A row that has failed holds its key: it has `held_key`, and so have the rows that line up behind it. They are out of
//! the way of the pending ones, however many they are. Whether a row may go is decided by the one statement that reads
//! it, so a relay that acts on an old reading sends copies, but nothing out of order. `next_attempt_at` only says when a
//! line is worth reading; the first of each line has one, unless it is dead.

mod operator;
mod record;
mod rows;
mod status;
mod take;

pub use operator::OutboxEntry;
pub(crate) use record::PublishOutcome;
pub use rows::OutboxState;
pub(crate) use rows::{OutboxRows, RoundBegin};
pub use status::OutboxSize;
pub(crate) use take::{OutboxMessage, Round};
