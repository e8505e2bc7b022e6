//! Messages that wait in the database: stored on receipt, parked for their next attempt, or to be replayed.
//!
//! `kind.rs` says what a row can hold, and `values/status.rs` which statuses it can have.

#[cfg(feature = "admin")]
mod blocked;
#[cfg(feature = "admin")]
mod cancel;
#[cfg(feature = "admin")]
mod dead;
pub(in crate::db) mod heads;
mod kind;
pub(in crate::db) mod lease;
#[cfg(feature = "admin")]
mod lost;
mod message;
mod notify;
mod oldest;
pub(in crate::db) mod order;
mod park;
mod poll;
#[cfg(feature = "admin")]
mod reassign;
mod receipt;
#[cfg(feature = "admin")]
mod replay;
#[cfg(feature = "admin")]
mod rerun;
mod rows;
pub(in crate::db) mod rowwise;
#[cfg(feature = "admin")]
mod scan;
mod subscriptions;
mod unidentified;
#[cfg(feature = "admin")]
mod unsubscribed;
#[cfg(feature = "admin")]
mod waiting;

#[cfg(feature = "admin")]
pub use blocked::BlockedKey;
#[cfg(feature = "admin")]
pub(crate) use dead::Requeued;
pub(crate) use kind::RowKind;
pub(crate) use lease::{FinishedHead, Lease, LeaseTerms, LeasedMessage};
pub(crate) use message::{NewMessage, StoredKey};
pub(crate) use notify::Notification;
pub(crate) use oldest::OldestRows;
pub(crate) use park::{Delay, WaitingMessage};
#[cfg(feature = "admin")]
pub use reassign::{ReassignReport, Reassignment};
pub(crate) use receipt::{StoreOutcome, StoredCopy};
#[cfg(feature = "admin")]
pub use replay::{ReplayRecord, ReplayRequest};
pub(crate) use rows::StoredRows;
#[cfg(feature = "admin")]
pub use scan::StoredEntry;
#[cfg(feature = "admin")]
pub(crate) use scan::{RowKey, Scan};
pub(crate) use subscriptions::Subscriptions;
pub(in crate::db) use unidentified::IS_REPLAY_OF_LETTER;
#[cfg(feature = "admin")]
pub(in crate::db) use waiting::waiting_state;
#[cfg(feature = "admin")]
pub use waiting::{StoredMessage, WaitingEntry};
