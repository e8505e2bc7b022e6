//! The reports that running processes write for operators, their history, and the estimates of backlogs.

pub(crate) mod documents;
pub(crate) mod estimate;
pub(crate) mod fleet;
pub(crate) mod history;
pub(crate) mod reporter;
mod snapshot;
mod spare;

pub(crate) use reporter::Reporter;
