//! Measures stored handlers: compared with job queues, when idle, and with a large backlog.

pub(crate) mod backlog;
pub(crate) mod end_to_end;
pub(crate) mod handlers;
mod plans;
mod queues;
pub(crate) mod wake_up;
