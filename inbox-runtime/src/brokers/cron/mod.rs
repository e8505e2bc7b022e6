//! Scheduled messages, without a broker. Start with [`Cron`].
//!
#![doc = include_str!("../../../docs/guide-links.md")]
#![cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../../../docs/reference/cron.md"))]

// Every instance sends every tick, and the claim ensures that only one of them processes it.
mod assignment;
mod cursor;
mod message;
mod schedule;
mod source;

pub use message::Tick;
#[cfg(any(feature = "admin", feature = "testing"))]
pub(crate) use message::envelope as tick_envelope;
pub use source::Cron;
pub(crate) use source::Resume;
