//! Keeps each source open, and passes its deliveries to [`dispatch`](crate::dispatch). Start with `receiver.rs`.

mod checks;
mod depth;
mod evidence;
mod gap;
mod positions;
mod receiver;
#[cfg(feature = "cron")]
mod schedule;
mod start;

pub(crate) use checks::{PayloadLimit, SourceChecks};
pub(crate) use positions::Positions;
pub(crate) use receiver::BrokerReceiver;
pub(crate) use start::Start;
