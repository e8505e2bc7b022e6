//! Lists, counts and shows dead letters.

use super::store::DeadLetters;
use crate::admin::error::OperatorError;
use crate::db::{DeadLetterEntry, DeadLetterQuery, InboxDatabase, StoredDeadLetter};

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
    pub async fn list(&self, query: &DeadLetterQuery) -> Result<DeadLetterPage, OperatorError> {
        let size = usize::try_from(query.entries_on_page()).unwrap_or(usize::MAX);
        let mut entries = self
            .access
            .read(|conn, statements| Box::pin(Db::list_dead_letters(conn, statements, query)))
            .await?;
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
    pub async fn count(&self, query: &DeadLetterQuery) -> Result<u64, OperatorError> {
        self.count_up_to(query, u64::MAX).await
    }

    /// Like [`count`](Self::count), and stops at `most`, so that it is quick however many there are.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn count_up_to(
        &self,
        query: &DeadLetterQuery,
        most: u64,
    ) -> Result<u64, OperatorError> {
        self.access
            .read(|conn, statements| {
                Box::pin(Db::count_dead_letters(conn, statements, query, most))
            })
            .await
    }

    /// One entry with the whole message: payload, headers and properties, byte for byte.
    ///
    /// # Errors
    ///
    /// [`OperatorError::Unknown`], or a database error.
    pub async fn show(&self, id: i64) -> Result<StoredDeadLetter, OperatorError> {
        let letter = self
            .access
            .read(|conn, statements| Box::pin(Db::read_dead_letter(conn, statements, id)))
            .await?;
        letter.ok_or(OperatorError::Unknown { id })
    }
}
