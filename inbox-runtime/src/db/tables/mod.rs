//! The rows of each table, and the SQL for them that all databases share.
//!
//! `stored/` and `outbox/` build on the files here. `filter`, `erase`, `position` and `standbys` serve several tables.

pub(super) mod attempts;
pub(super) mod builds;
pub(super) mod claim;
pub(super) mod consumers;
pub(super) mod dead_letters;
pub(super) mod discarded;
pub(super) mod erase;
pub(super) mod filter;
mod gaps;
pub(super) mod holds;
pub(super) mod limits;
pub(super) mod marks;
pub(super) mod namespace;
mod new_letters;
pub(super) mod outbox;
pub(super) mod partitions;
pub(super) mod position;
pub(super) mod probe;
pub(super) mod relay;
pub(super) mod reports;
pub(super) mod standbys;
pub(super) mod steps;
pub(super) mod stored;
pub(super) mod ticks;
