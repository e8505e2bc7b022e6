//! [`Inbox::process`](crate::Inbox::process), for a caller that does its own receiving and acknowledging. It takes a
//! message from routing straight to [`process`](crate::process), without a queue. Start with `processor.rs`.

mod outcome;
mod processor;
mod request;
mod wrapper;

pub use outcome::{Outcome, ProcessError};
pub use processor::Processor;
pub use request::ProcessRequest;
