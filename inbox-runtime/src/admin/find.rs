//! Finds everything that the tables hold about a message.

use super::validate::{check_filter, check_selects_messages};
use super::{Admin, AdminError, Filter, Role};
use crate::db::{InboxDatabase, MessageRecord, Search};

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns what happened to a message in each consumer, sorted by tenant, message id and time.
    ///
    /// The result includes the local messages that it published, under their own ids.
    ///
    /// The filter needs `message_ids`, `tenant`, or both. Its `limit` applies to each table, and defaults to 50.
    ///
    /// An empty result means that the message has not arrived, was dropped or forgotten, or is older than the retention
    /// that [`consumers`](Self::consumers) returns.
    ///
    /// Ids are looked up by index, except in the outbox and in the current partition of claims. See
    /// [Finding and erasing messages](crate::guide::finding) for the cost.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter has neither condition or an unsupported one, or if a query fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// for record in admin.find(&Filter::new().message_ids(["1001"])).await? {
    ///     println!("{:?}: {:?}", record.consumer, record.kind);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn find(&self, filter: &Filter) -> Result<Vec<MessageRecord>, AdminError> {
        check_filter(
            filter,
            "finding messages",
            &[&["message_ids", "tenant", "limit"]],
        )?;
        check_selects_messages(filter)?;
        let filter = &self.in_every_scope(filter).await?;
        let search = self
            .read(|conn, statements| Box::pin(Search::<Db>::new(conn, *statements, filter).all()));
        let mut records = search.await?;
        records.sort_by_cached_key(|it| (it.tenant.clone(), it.message_id.clone(), it.time));
        Ok(records)
    }
}
