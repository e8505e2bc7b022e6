//! The one way through, from the queue to the ack. Begin with `path.rs`.

mod dry_run;
mod outside;
mod path;
mod recover;
mod steps;
mod store;
mod worker;

pub(crate) use dry_run::dry_run;
pub(crate) use path::run_worker;
pub(crate) use store::run_store;
pub(crate) use worker::nack;
