//! Lists the records of the consumers.

use std::time::Duration;

use super::{Admin, AdminError};
use crate::db::{ConsumerRow, ConsumerRows, InboxDatabase};

/// The record of one consumer. Returned by [`Admin::consumers`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerRecord {
    /// The consumer's name.
    pub name: String,
    /// The id rule of every subscription that it has had, as lines of the [manifest](crate::InboxBuilder::manifest).
    pub id_rules: Vec<String>,
    /// How long processed messages are remembered. `None` if only workers without a source have started.
    pub processed_retention: Option<Duration>,
    /// How long finished stored messages are kept. `None` if only workers without a source have started.
    pub stored_retention: Option<Duration>,
}

impl ConsumerRecord {
    fn new(row: ConsumerRow) -> Self {
        let entries = row.routing_entries().unwrap_or_default();
        Self {
            name: row.name,
            id_rules: entries.iter().map(ToString::to_string).collect(),
            processed_retention: row.retention.processed,
            stored_retention: row.retention.stored,
        }
    }
}

impl<Db: InboxDatabase> Admin<Db> {
    /// Returns the record of every consumer that has started on these tables, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns an error if the query fails.
    pub async fn consumers(&self) -> Result<Vec<ConsumerRecord>, AdminError> {
        let reading = self.read(|conn, statements| {
            Box::pin(async move { ConsumerRows::<Db>::new(conn, *statements).all().await })
        });
        let rows = reading.await?.into_iter();
        let named = rows.filter(|row| !row.name.is_empty());
        Ok(named.map(ConsumerRecord::new).collect())
    }
}
