//! The one way through, from the queue to the ack. Begin with `path.rs`.

mod outside;
mod path;
mod recover;
mod rehearse;
mod steps;
mod store;
mod worker;

pub(crate) use path::run_worker;
pub(crate) use rehearse::rehearse;
pub(crate) use store::run_store;
pub(crate) use worker::nack;
