//! The traits that a broker adapter implements.

mod capabilities;
mod delivery;
mod publisher;
mod reply;
mod reservation;
mod settle;
mod source;

pub use capabilities::{Capabilities, Learned, Needs};
pub use delivery::Delivery;
pub use publisher::{PublishError, Publisher};
pub use reply::{Peer, Reply};
pub use reservation::Reservation;
pub use settle::{Settle, SettleError, SettleToken, Verdict};
pub use source::{Assignment, Deliveries, Source, SourceError};
