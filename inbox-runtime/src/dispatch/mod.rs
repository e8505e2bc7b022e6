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
//! the circuit breaker. `followers.rs` adds rows to a group, and `senders.rs` parks the requests that cannot run now.

mod breaker;
mod controls;
mod dispatcher;
mod due;
mod followers;
mod gather;
mod intake;
mod job;
mod order;
mod queue;
mod receipt;
mod senders;
mod settle;
mod wait;
mod worker;

pub(crate) use breaker::Breakers;
pub(crate) use dispatcher::{Dispatcher, Identity};
pub(crate) use due::{DueLane, DueRows, DueWork};
pub(crate) use intake::Intake;
pub(crate) use job::{Job, JobState};
pub(crate) use order::start;
pub(crate) use queue::{Queue, Taken};
pub(crate) use settle::{Settler, give_back};
pub(crate) use worker::run_worker;
