//! Messages that wait in the database: stored on receipt, parked for their next attempt, or to be replayed.
//!
//! ```text
//!  receipt ─► waiting ── order ─► pending ── lease ─► processing ─► done, dead or stopped
//!     │                            ▲   ▲                  │
//!     └─ no ordering key; park ────┘   └─ release, reap ──┘
//! ```

mod dead;
pub(super) mod lease;
pub(super) mod notify;
pub(super) mod order;
mod park;
mod poll;
pub(super) mod receipt;
mod replay;
mod rows;
mod scan;
mod waiting;

pub use dead::BlockedKey;
pub use lease::{Ending, Lease, LeaseTerms, LeasedMessage};
pub use notify::Heard;
pub use order::{Aggregate, Turn};
pub use park::WaitingMessage;
pub use receipt::{Known, Received};
pub use replay::{ReplayRecord, ReplayRequest};
pub use rows::StoredRows;
pub use scan::{Ended, RowKey, Scan, StoredContent, StoredEntry};
pub use waiting::WaitingEntry;
