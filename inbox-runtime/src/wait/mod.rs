//! What queues, delays or holds back. Generic: nothing here knows of messages.

pub(crate) mod backoff;
mod delayed;
mod exclusive;
mod in_flight;
mod lane;
mod queue;

pub(crate) use delayed::Delayed;
pub(crate) use exclusive::{Exclusive, Permit};
pub(crate) use in_flight::{InFlight, InFlightGuard};
pub(crate) use lane::{Ordered, OrderingKey};
pub(crate) use queue::{Queue, Taken};
