//! Messages that wait in the database: stored on receipt, parked for their next attempt, or to be replayed.
//!
//! ```text
//!  receipt ─► waiting ── order ─► pending ── lease ─► processing ─► done, dead or stopped
//!     │                            ▲   ▲                  │
//!     └─ no ordering key; park ────┘   └─ release, reap ──┘
//! ```

mod cancel;
mod dead;
pub(in crate::db) mod lease;
mod local;
mod lost;
mod message;
mod notify;
pub(in crate::db) mod order;
mod park;
mod poll;
mod reassign;
mod receipt;
mod replay;
mod rerun;
mod rows;
pub(in crate::db) mod rowwise;
mod scan;
mod stalled;
mod subscriptions;
mod unidentified;
mod waiting;

pub use dead::BlockedKey;
pub(crate) use lease::{FinalStatus, FinishedHead, Lease, LeaseTerms, LeasedMessage};
pub(crate) use message::{NewMessage, StoredKey};
pub(crate) use notify::Notification;
pub(crate) use park::WaitingMessage;
pub(in crate::db) use poll::IS_CLAIMED;
pub use reassign::Reassignment;
pub(crate) use receipt::{StoreOutcome, StoredCopy};
pub use replay::{ReplayRecord, ReplayRequest};
pub(crate) use rows::StoredRows;
pub use scan::StoredEntry;
pub(crate) use scan::{RowKey, Scan};
pub(crate) use subscriptions::Subscriptions;
pub(in crate::db) use unidentified::IS_REPLAY_OF_LETTER;
pub use waiting::{StoredMessage, WaitingEntry, WaitingState};
