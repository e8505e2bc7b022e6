//! Keeps what a consumer passes over while one of its subscriptions is new, in case its `on` or `from` is wrong.
//!
//! ```text
//! routing ─► keep ─► inbox_passed_over ─► review ─┬► the subscription has processed a message: deleted
//!                                                 ├► it was replaced by one that takes them: missed, a dead letter
//!                                                 └► it is still new: a doubt, for people
//! ```

mod keep;
mod missed;
mod review;

pub(super) use keep::keep;
pub(crate) use review::Review;
