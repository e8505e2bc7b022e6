//! From a source to the queue: brokers and the database deliver, and routing makes jobs of each delivery.

mod broker;
mod database;
mod demands;
mod prefetch;
mod routing;

pub(crate) use broker::BrokerReceiver;
pub(crate) use database::{Leaser, Poller, listen};
pub(crate) use demands::{SourceChecks, Storable};
