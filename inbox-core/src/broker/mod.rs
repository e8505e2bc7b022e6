//! The traits that a broker adapter implements.

mod capabilities;
mod delivery;
mod depth;
mod gap;
mod publisher;
mod reply;
mod reservation;
mod settle;
mod source;

pub use capabilities::{BrokerInfo, Capabilities, ConsumerLimits};
pub use delivery::Delivery;
pub use depth::QueueDepth;
pub use gap::Gap;
pub use publisher::{PublishError, Publisher};
pub use reply::{Peer, Reply};
pub use reservation::Reservation;
pub use settle::{Disposition, Settle, SettleError, SettleToken};
pub use source::{Assignment, Deliveries, Purpose, Source, SourceError};
