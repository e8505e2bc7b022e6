//! Decides which job runs next, and settles its delivery afterward. Start with `worker.rs`.
//!
//! ```text
//! intake ─► queue ─► gather ─► process ─► settle ─► ack or nack
//!             ▲                             │
//!             └── immediately, or delayed ──┘
//! ```
//!
//! A delivery that runs no handler skips the queue. The intake acks it if its type is ignored, and otherwise sends it
//! to `stored/store.rs`.
//!
//! `wait.rs` decides where a retry waits, and `order.rs` keeps later messages from overtaking it. `breaker/` adds
//! the circuit breaker.

mod backlog;
mod breaker;
mod controls;
mod dispatcher;
mod gather;
mod intake;
mod job;
mod order;
mod prefetch;
mod queue;
mod receipt;
mod settle;
mod wait;
mod worker;

pub(crate) use backlog::{Backlog, DueRows, LaneBacklog};
pub(crate) use breaker::Breakers;
pub(crate) use dispatcher::{Dispatcher, Identity};
pub(crate) use intake::Intake;
pub(crate) use job::{Job, Status};
pub(crate) use order::is_withdrawn;
pub(crate) use prefetch::Prefetch;
pub(crate) use queue::{Queue, Taken};
pub(crate) use receipt::Receipt;
pub(crate) use settle::{Settler, nack};
pub(crate) use worker::run_worker;
