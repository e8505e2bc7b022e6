//! Result types that several `Admin` methods share.

use std::collections::HashSet;
use std::fmt;
use std::mem::discriminant;
use std::time::Duration;

use super::AdminError;
use crate::db::DeadLetterId;

/// One page of a list.
///
/// # Examples
///
/// ```no_run
/// # use inbox_runtime::admin::{Admin, AdminError, Filter};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// let mut next = Some(Filter::new());
/// while let Some(filter) = next {
///     let page = admin.dead_letters().list(&filter).await?;
///     println!("{} dead letters", page.entries.len());
///     next = page.next.map(|id| filter.after(id));
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// The entries on this page.
    pub entries: Vec<T>,
    /// The value to pass to [`Filter::after`](super::Filter::after) for the next page, or `None` on the last page.
    pub next: Option<i64>,
}

impl<T> Page<T> {
    /// Takes up to `size + 1` entries. The extra one only shows that there is another page.
    pub(super) fn new(mut entries: Vec<T>, size: u32, id: fn(&T) -> i64) -> Self {
        let has_more = entries.len() > size as usize;
        entries.truncate(size as usize);
        let next = entries.last().filter(|_| has_more).map(id);
        Self { entries, next }
    }
}

/// The progress of a bulk action. Displays as "500 of 2000".
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError, Filter, Progress};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// let show = |progress: Progress| println!("{} of {}", progress.done, progress.total);
/// admin.as_operator("ada").dead_letters().replay_all(&Filter::new().consumer("billing"), show).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The number of entries handled so far.
    pub done: u64,
    /// The number of entries selected at the start. The final number can differ, because inboxes keep running.
    pub total: u64,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.done, self.total)
    }
}

/// The result of replaying or discarding dead letters in bulk.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError, Filter};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// let operator = admin.as_operator("ada");
/// let report = operator.dead_letters().replay_all(&Filter::new().consumer("billing"), |_| {}).await?;
/// for (id, error) in report.errors {
///     println!("dead letter {id} was not replayed: {error}");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct BulkReport {
    /// The number of dead letters that were queued or deleted.
    pub changed: u64,
    /// The number of dead letters whose message was processed,
    /// [has a waiting copy](super::ReplayOutcome::AlreadyQueued), or is [late](super::DeadLetterReason::Late).
    pub skipped: u64,
    /// The id and the error of each dead letter that could not be changed.
    pub errors: Vec<(DeadLetterId, AdminError)>,
}

impl BulkReport {
    /// Returns the counts, and the first error of each kind. The audit log keeps this after the caller has gone.
    pub(super) fn with_reasons(&self) -> String {
        let (mut text, mut kinds) = (self.to_string(), HashSet::new());
        for (_, error) in &self.errors {
            if kinds.insert(discriminant(error)) {
                text += &format!(". For example, {error}");
            }
        }
        text
    }
}

impl fmt::Display for BulkReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (changed, skipped, failed) = (self.changed, self.skipped, self.errors.len());
        write!(f, "{changed} changed, {skipped} skipped, {failed} failed")
    }
}

/// The size of one table.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for table in admin.table_stats().await? {
///     println!("{}: {} rows, {} bytes", table.name, table.rows, table.bytes);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct TableStats {
    /// The table's name, without its schema.
    pub name: String,
    /// The number of rows. Above 100,000 this is the database's estimate.
    pub rows: u64,
    /// The size in bytes, including indexes.
    pub bytes: u64,
    /// The age of the oldest row that is kept only because of its retention.
    #[serde(with = "crate::serde_time")]
    pub oldest: Option<Duration>,
    /// The longest retention that any consumer has recorded for this table.
    #[serde(with = "crate::serde_time")]
    pub retention: Option<Duration>,
    /// The longest time for which a row has been due for purging, or `None` if no retention is recorded.
    #[serde(with = "crate::serde_time")]
    pub purge_lag: Option<Duration>,
}
