//! Rate limits for steps. `db/values/permits.rs` decides who gets a permit.
//!
//! A step takes its permit before its lease, so a message that only waits has not begun. A long wait is a postponement
//! like any other, which is why it costs no attempt and keeps the order of a key. `turns.rs` ends it in time.

mod requests;
mod turns;
mod waits;

pub(super) use requests::{send, throttle};
pub(crate) use turns::run_turns;
pub(super) use waits::Waits;
