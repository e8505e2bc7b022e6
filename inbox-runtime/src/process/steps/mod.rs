//! One file for each step: identify, claim, handle, fence, commit, settle.
//!
//! `skip` takes the place of the middle three for duplicates. `starts` counts attempts that may kill the process, and
//! `ahead` lets two transactions share a round trip.

mod ahead;
mod answer;
mod claim;
mod commit;
mod fence;
mod handle;
mod identify;
mod settle;
mod skip;
pub(super) mod starts;

pub(super) use claim::{claim, claim_behind_steps};
pub(super) use commit::commit;
pub(super) use fence::{Fence, fence};
pub(super) use handle::{call, handle};
pub(super) use identify::{Work, identify};
pub(super) use settle::settle;
pub(super) use skip::skip;
