//! A session of the database server that slows the inbox down.

use std::time::Duration;

/// A database session that holds a lock which the inbox waits for, or an old snapshot. It displays as a sentence.
///
/// It has no query text, which can hold anybody's data. Values that the role may not see are `None`.
///
/// # Examples
///
/// ```
/// # fn example(status: inbox_runtime::admin::Status) {
/// for session in status.blocking_sessions.iter().filter(|it| it.holds_lock) {
///     println!("{session}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct BlockingSession {
    /// Whether the inbox waits for one of its locks. Otherwise it holds an old snapshot.
    pub holds_lock: bool,
    /// The server's process id, or `None` for a prepared transaction.
    pub process: Option<i64>,
    /// Its `application_name`. Escape it for display.
    pub application: Option<String>,
    /// The age of its transaction.
    #[serde(with = "crate::serde_time")]
    pub age: Option<Duration>,
}
