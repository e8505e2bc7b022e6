//! Keeps each source open, and passes its deliveries to [`dispatch`](crate::dispatch). Start with `receiver.rs`.

mod checks;
mod depth;
mod gap;
mod receiver;

pub(crate) use checks::{PayloadLimit, SourceChecks};
pub(crate) use receiver::BrokerReceiver;
