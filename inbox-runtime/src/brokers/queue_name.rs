//! The format of [`Source::queue_name`](inbox_core::adapter::Source::queue_name).
//!
//! Reports and the records of builds store these names, and other versions compare them. So unlike a message, an adapter's name for its queue must
//! keep its wording.

const SEPARATOR: &str = " on ";

pub(super) fn join(queue: &str, broker: &str) -> String {
    format!("{queue}{SEPARATOR}{broker}")
}

/// Returns the queue and the broker, if the name has both.
pub(crate) fn split(name: &str) -> Option<(&str, &str)> {
    name.rsplit_once(SEPARATOR)
}
