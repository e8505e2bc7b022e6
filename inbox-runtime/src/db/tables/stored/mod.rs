//! Messages that wait in the database: stored on receipt, parked for their next attempt, or to be replayed.
//!
//! `kind.rs` says what a row can hold, and `values/status.rs` which statuses it can have.

mod followers;
pub(in crate::db) mod heads;
pub(in crate::db) mod kept;
pub(in crate::db) mod key;
pub(in crate::db) mod kind;
pub(in crate::db) mod lease;
pub(in crate::db) mod message;
mod notify;
pub(in crate::db) mod oldest;
pub(in crate::db) mod order;
mod park;
pub(in crate::db) mod poll;
mod receipt;
pub(in crate::db) mod rows;
pub(in crate::db) mod rowwise;
mod subscriptions;
mod unidentified;

pub(crate) use key::StoredKey;
pub(crate) use kind::RowKind;
pub(crate) use lease::{
    FinishedHead, Lease, LeaseTerms, LeasedMessage, LeasedRow, Nonce, REAPER_BATCH_SIZE,
};
pub(crate) use message::{Inserted, NewMessage};
pub(crate) use notify::Notification;
pub(crate) use oldest::OldestRows;
pub(crate) use order::FirstRow;
pub(crate) use park::{Delay, ParkedRetry, WaitingMessage};
pub(crate) use receipt::StoreOutcome;
pub(crate) use rows::StoredRows;
pub(crate) use subscriptions::Subscriptions;
pub(in crate::db) use unidentified::IS_REPLAY_OF_LETTER;
