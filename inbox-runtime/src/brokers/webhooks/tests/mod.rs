//! Tests the adapter without an inbox. The tests settle deliveries themselves, mostly with a paused clock.

mod limits;
mod messages;
mod settling;
mod signatures;
mod support;
