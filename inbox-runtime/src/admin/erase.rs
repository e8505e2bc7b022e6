//! Erases the payloads of a message or a tenant.

use super::validate::{check_filter, check_names_consumers, check_selects_messages};
use super::{Admin, AdminError, CanChange, Filter, Role};
use crate::db::{Erasable, InboxDatabase, Search};

/// The number of keys read per query. It is large, because a search by tenant scans the table.
const SEARCH_SIZE: usize = 100_000;

/// The number of rows erased per transaction.
const BATCH_SIZE: usize = 200;

const SUBJECT: &str = "a message to erase";

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Counts the rows that [`erase`](Self::erase) would change.
    ///
    /// # Errors
    ///
    /// Returns the same errors as `erase`, except for [`AdminError::NoConsumer`].
    pub async fn count_erasable(&self, filter: &Filter) -> Result<u64, AdminError> {
        let filter = &self.resolve_ids(filter).await?;
        self.check_erasable(filter).await?;
        let mut count = 0;
        for table in Erasable::ALL {
            count += self
                .read(|conn, statements| Box::pin(table.count::<Db>(conn, *statements, filter)))
                .await?;
        }
        Ok(count)
    }

    /// Permanently erases the data of finished messages, and returns the number of rows changed.
    ///
    /// This removes their payloads, headers, error texts and step results, and the payloads and headers of the messages
    /// that they published, local or not. Claims stay, so a copy is still a duplicate. An erased message cannot run
    /// again. See [Finding and erasing messages](crate::guide::finding) for the data that remains.
    ///
    /// The filter needs `message_ids`, `tenant`, or both. Ids without a tenant select the messages of every tenant.
    /// It also needs [`all_consumers`](Filter::all_consumers), because no consumer may keep a copy of erased data.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::Unfinished`], and erases nothing, if a selected message or one that it published is
    /// waiting, running, unsent or an open dead letter. A message that has begun a [step](crate::Steps) is also
    /// unfinished until it is processed or dead-lettered, or has had no attempt for a day.
    ///
    /// If a message arrives or runs again during the call, the call may stop partway with that error or
    /// [`AdminError::Busy`]. It is safe to repeat.
    ///
    /// Also returns an error if the filter is incomplete or has an unsupported condition, or if a statement fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let rows = admin.as_operator("ada").erase(&Filter::new().all_consumers().tenant("acme")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn erase(&self, filter: &Filter) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        let filter = &self.resolve_ids(filter).await?;
        self.check_erasable(filter).await?;
        check_names_consumers(filter)?;
        let work = async {
            let mut erased = 0;
            for table in Erasable::ALL {
                erased += self.erase_from(table, filter).await?;
                // No replay or rerun can start from here on. One that has already started still needs its step results.
                if table == Erasable::Messages {
                    self.check_erasable(filter).await?;
                }
            }
            Ok(erased)
        };
        let action = format!("erase payloads ({filter})");
        self.audited(action, work, |count| format!("{count} erased"))
            .await
    }

    async fn erase_from(&self, table: Erasable, filter: &Filter) -> Result<u64, AdminError> {
        let (names, mut total) = (Db::table_names(self.statements()), 0);
        loop {
            let search = self.read(|conn, statements| {
                Box::pin(table.rows::<Db>(conn, *statements, filter, SEARCH_SIZE))
            });
            let (rows, mut erased) = (search.await?, 0);
            for batch in rows.chunks(BATCH_SIZE) {
                erased += self
                    .write(SUBJECT, |session, _| {
                        Box::pin(table.erase::<Db>(session.tx(), names, batch))
                    })
                    .await?;
            }
            // A row has changed since the search, so it may still have its content.
            if erased < rows.len() as u64 {
                self.check_erasable(filter).await?;
                return Err(AdminError::busy(SUBJECT, None));
            }
            total += erased;
            if rows.len() < SEARCH_SIZE {
                return Ok(total);
            }
        }
    }

    async fn check_erasable(&self, filter: &Filter) -> Result<(), AdminError> {
        check_filter(filter, "erasing payloads", &[&["message_ids", "tenant"]])?;
        check_selects_messages(filter)?;
        let search = self.read(|conn, statements| {
            Box::pin(Search::<Db>::new(conn, *statements, filter).unfinished())
        });
        match search.await? {
            records if records.is_empty() => Ok(()),
            records => Err(AdminError::Unfinished { records }),
        }
    }
}
