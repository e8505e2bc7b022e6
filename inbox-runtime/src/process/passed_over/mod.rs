//! Keeps what a consumer passes over while one of its subscriptions is new, so that a wrong `on` or `from` loses nothing.
//!
//! ```text
//! routing ─► keep ─► inbox_passed_over ─► review ─┬► the subscriptions were right: deleted
//!                                                 └► they were corrected: missed, a dead letter to replay
//! ```

mod keep;
mod missed;
mod review;

pub(super) use keep::keep;
pub(crate) use review::Review;
