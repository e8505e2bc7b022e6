//! An in-process broker with fault injection, for tests and examples. Start with [`MemoryBroker`].

mod assignment;
mod broker;
mod log;
mod queue;
mod source;

pub use broker::MemoryBroker;
pub use log::{Effect, Settled};
pub use queue::{LostAck, QueueState};
pub use source::MemorySource;
