//! The reports that running processes write for operators, their history, the estimates of backlogs, and the verdict.

mod adopt;
pub(crate) mod documents;
pub(crate) mod estimate;
pub(crate) mod fleet;
pub(crate) mod history;
pub(crate) mod merge;
mod reporter;
mod snapshot;
mod spare;
pub(crate) mod verdict;

pub(crate) use reporter::Reporter;
