//! The traits that a broker adapter implements.

mod capabilities;
mod delivery;
mod depth;
mod gap;
mod log;
mod peer;
mod publisher;
mod reservation;
mod settle;
mod source;
mod source_error;

pub use capabilities::{BrokerInfo, Capabilities, ConsumerLimits};
pub use delivery::Delivery;
pub use depth::QueueDepth;
pub use gap::Gap;
pub use log::{Log, LogPosition};
pub use peer::Peer;
pub use publisher::{PublishError, PublishRisk, Publisher};
pub use reservation::Reservation;
pub use settle::{Disposition, Settle, SettleError, SettleToken};
pub use source::{Assignment, Deliveries, Purpose, Source};
pub use source_error::SourceError;
