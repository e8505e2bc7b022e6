//! Lists, counts and shows dead letters.
//!
//! Each read has a transaction: a query with parameters is two requests, and behind a pooler nothing else sends both to
//! the same session.

use inbox_core::{DeadLetterEntry, DeadLetterQuery, InboxDatabase, StoredDeadLetter};
use sqlx::Connection as _;

use super::error::DeadLetterError;
use super::store::DeadLetters;
use crate::connection::ClosedUnlessDone;

/// Some dead letters, in the order of the query.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterPage {
    /// The entries.
    pub entries: Vec<DeadLetterEntry>,
    /// Where the next page begins, for [`DeadLetterQuery::after`]; `None` on the last page.
    pub next: Option<i64>,
}

impl<Db: InboxDatabase> DeadLetters<Db> {
    /// One page of entries, without their messages.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn list(&self, query: &DeadLetterQuery) -> Result<DeadLetterPage, DeadLetterError> {
        let size = usize::try_from(query.entries_on_page()).unwrap_or(usize::MAX);
        let mut conn = ClosedUnlessDone::new(self.pool.acquire().await?);
        let mut reading = conn.conn.begin().await?;
        let mut entries = Db::list_dead_letters(&mut reading, self.statements(), query).await?;
        reading.rollback().await?;
        conn.done();
        let has_more = entries.len() > size;
        entries.truncate(size);
        let next = entries.last().filter(|_| has_more).map(|entry| entry.id);
        Ok(DeadLetterPage { entries, next })
    }

    /// How many entries there are on all pages of a query.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn count(&self, query: &DeadLetterQuery) -> Result<u64, DeadLetterError> {
        let mut conn = ClosedUnlessDone::new(self.pool.acquire().await?);
        let mut reading = conn.conn.begin().await?;
        let count = Db::count_dead_letters(&mut reading, self.statements(), query).await?;
        reading.rollback().await?;
        conn.done();
        Ok(count)
    }

    /// One entry with the whole message: payload, headers and properties, byte for byte.
    ///
    /// # Errors
    ///
    /// [`DeadLetterError::Unknown`], or a database error.
    pub async fn show(&self, id: i64) -> Result<StoredDeadLetter, DeadLetterError> {
        let mut conn = ClosedUnlessDone::new(self.pool.acquire().await?);
        let mut reading = conn.conn.begin().await?;
        let letter = Db::read_dead_letter(&mut reading, self.statements(), id).await?;
        reading.rollback().await?;
        conn.done();
        letter.ok_or(DeadLetterError::Unknown { id })
    }
}
