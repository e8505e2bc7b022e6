//! A broker inside the process that delivers at least once and misbehaves on request.

mod assignment;
mod broker;
mod log;
mod queue;
mod source;

pub use broker::MemoryBroker;
pub use log::{Effect, Settled};
pub use queue::{LostAck, QueueState};
pub use source::MemorySource;
