//! Moves deliveries from their sources to [`process`](crate::process), and settles them afterward. Start with
//! `worker.rs`.
//!
//! ```text
//! receiver ─► intake ─► routing ─► queue ─► gather ─► process ─► settle ─► ack or nack
//!                                    ▲                              │
//!                                    └──── immediately, or delayed ─┘
//! ```
//!
//! A delivery that runs no handler skips the queue. Routing acks it if its type is ignored, and otherwise sends it to
//! `stored/store.rs`.
//!
//! `direct.rs` is the path without a broker, a queue or an ack, which `wrapper.rs` narrows to one handler. `request.rs`
//! replies to peers that wait, and `wait.rs` decides where a retry waits.

mod backlog;
mod breaker;
mod controls;
mod depth;
mod direct;
mod dispatcher;
mod gap;
mod gather;
mod id_rules;
mod intake;
mod job;
mod prefetch;
mod queue;
mod receipt;
mod receiver;
mod request;
mod settle;
mod source_checks;
mod wait;
mod worker;
mod wrapper;

pub(crate) use backlog::{Backlog, DueRows, LaneBacklog};
pub(crate) use breaker::Breakers;
pub use direct::{Outcome, ProcessError, ProcessRequest, Processor};
pub(crate) use dispatcher::Dispatcher;
pub(crate) use id_rules::{FINGERPRINT_DIGITS, IdChange, Usage};
pub(crate) use intake::Intake;
pub(crate) use job::{Job, Status};
pub(crate) use prefetch::Prefetch;
pub(crate) use queue::{Queue, Taken};
pub(crate) use receipt::Receipt;
pub(crate) use receiver::BrokerReceiver;
pub(crate) use settle::{Settler, nack};
pub(crate) use source_checks::{PayloadLimit, SourceChecks};
pub(crate) use worker::run_worker;
