//! Reads and ends the subscriptions to local destinations.

use super::{Admin, AdminError, Outbox};
use crate::db::{Destinations, InboxDatabase, RelayRow, RelayRows};

impl<Db: InboxDatabase> Outbox<Db> {
    /// Ends a consumer's subscription to a [local destination](crate::guide::outbox#without-a-broker), or to one type.
    ///
    /// Nothing else ends a subscription, so that a rollback loses no message. The consumer's waiting messages stay.
    ///
    /// The type `*` names the subscription of a handler without `on`. If `message_type` is only
    /// [ignored](crate::InboxBuilder::ignore), that ends instead.
    ///
    /// A process that still has the handler subscribes again within a minute, but **it misses the messages in
    /// between**. Returns `false` if there was no such subscription. `by` is the operator's name for the audit log.
    ///
    /// # Errors
    ///
    /// Returns an error if no consumer has ever subscribed to the destination, or if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.outbox().unsubscribe("receipts", "fax", None, "ada").await?;
    /// admin.outbox().unsubscribe("receipts", "mail", Some("Refunded"), "ada").await?;
    /// # Ok(()) }
    /// ```
    pub async fn unsubscribe(
        &self,
        destination: &str,
        consumer: &str,
        message_type: Option<&str>,
        by: &str,
    ) -> Result<bool, AdminError> {
        let remove = move |record: &mut RelayRow| {
            let subscribers = record.destinations.get_mut(destination)?;
            let (Some(name), Some(own)) = (message_type, subscribers.get_mut(consumer)) else {
                return Some(subscribers.remove(consumer).is_some());
            };
            let was_recorded = own.remove_type(name);
            if !own.has_types() {
                subscribers.remove(consumer);
            }
            Some(was_recorded)
        };
        let work = async {
            let writing = self.admin.write("the outbox", move |session, _| {
                Box::pin(async move { session.relay().update(remove).await })
            });
            writing.await?.ok_or_else(|| AdminError::NotLocal {
                destination: destination.to_owned(),
            })
        };
        let of_type = message_type.map(|name| format!("the type {name:?} of "));
        let action = format!(
            "unsubscribe `{consumer}` from {}the destination `{destination}`",
            of_type.unwrap_or_default()
        );
        self.admin
            .audited(by, action, work, |_| "done".to_owned())
            .await
    }
}

impl<Db: InboxDatabase> Admin<Db> {
    pub(super) async fn destinations(&self) -> Result<Destinations, AdminError> {
        let reading = self.read(|conn, statements| {
            Box::pin(async move { RelayRows::<Db>::new(conn, *statements).get().await })
        });
        Ok(reading.await?.destinations)
    }
}
