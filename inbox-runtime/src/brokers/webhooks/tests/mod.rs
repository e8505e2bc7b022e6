//! The adapter without an inbox: the tests settle its deliveries themselves, mostly on a paused clock.

mod limits;
mod messages;
mod settling;
mod signatures;
mod support;
