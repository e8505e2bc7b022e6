//! The queries that only `Admin` uses. No delivery runs them.
//!
//! `address`, `audit`, `batch`, `erasure`, `find` and `outbox` have their own subjects. The others add methods to
//! `StoredRows`.

pub(super) mod address;
pub(super) mod audit;
mod batch;
pub(super) mod blocked;
mod cancel;
mod dead;
pub(super) mod erasure;
pub(super) mod find;
mod lost;
pub(super) mod outbox;
pub(super) mod reassign;
pub(super) mod rerun;
mod rerun_letters;
pub(super) mod retire;
pub(super) mod scan;
pub(super) mod traces;
pub(super) mod waiting;
