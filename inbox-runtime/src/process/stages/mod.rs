//! One file for each stage: claim, handle, fence, commit.
//!
//! For duplicates, `skip` replaces the last three. Each other file adds one feature:
//!
//! - `starts` counts attempts that may kill the process.
//! - `leases` guards messages that came from the database, including reruns.
//! - `probe` lets a new message run its steps without a trial claim.
//! - `after_steps` continues a handler that has made external calls.

pub(super) mod after_steps;
mod claim;
mod commit;
mod fence;
mod handle;
mod leases;
mod probe;
mod skip;
pub(super) mod starts;

pub(super) use claim::claim;
pub(super) use commit::{commit, outcome_of_timeout};
pub(super) use fence::{Fence, fence};
pub(super) use handle::handle;
pub(super) use probe::probe;
pub(super) use skip::skip;
