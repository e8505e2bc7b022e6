//! One file for each stage: claim, handle, fence, commit.
//!
//! For duplicates, `skip` replaces the last three. `starts` counts attempts that may kill the process, and `response`
//! stores a handler's response.

mod claim;
mod commit;
mod fence;
mod handle;
mod response;
mod skip;
pub(super) mod starts;

pub(super) use claim::{claim, claim_after_steps};
pub(super) use commit::{commit, outcome_of_timeout};
pub(super) use fence::{Fence, fence};
pub(super) use handle::handle;
pub(super) use skip::skip;
