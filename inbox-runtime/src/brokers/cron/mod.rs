//! Scheduled messages, without a broker. Start with [`Cron`].

// Every instance sends every tick, and the claim ensures that only one of them processes it.
mod assignment;
mod cursor;
mod message;
mod schedule;
mod source;

pub use message::Tick;
#[cfg(feature = "testing")]
pub(crate) use message::envelope as tick_envelope;
pub use source::Cron;
