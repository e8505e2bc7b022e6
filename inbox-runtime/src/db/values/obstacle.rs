//! A session of the database server that slows the inbox down.

use std::time::Duration;

/// It has no query text, which can hold anybody's data. Values that the role may not see are `None`.
#[derive(Debug)]
pub(crate) struct Obstacle {
    /// Whether the inbox waits for one of its locks. Otherwise it holds an old snapshot.
    pub(crate) holds_lock: bool,
    /// The server's process id, or `None` for a prepared transaction.
    pub(crate) process: Option<i64>,
    pub(crate) application: Option<String>,
    /// The age of its transaction.
    pub(crate) age: Option<Duration>,
}
