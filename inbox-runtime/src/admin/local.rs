//! Reads and ends the subscriptions to local destinations.

use super::transaction::BATCH_PAUSE;
use super::{Admin, AdminError, CanChange, Outbox, Role};
use crate::db::{Destinations, InboxDatabase, RelayRow, RelayRows};

impl<Db: InboxDatabase, R: Role> Outbox<Db, R> {
    /// Ends a consumer's subscription to a [local destination](crate::guide::local_messages), or to one type.
    ///
    /// Nothing else ends a subscription, so that a rollback loses no message.
    ///
    /// With a `message_type`, the waiting messages of that type become dead letters, so that they block no ordering
    /// key. Those that the rest of the subscription takes stay. If the call is interrupted, repeat it. Without a type,
    /// all waiting messages stay, so that you can [reassign](super::Messages::reassign) them.
    ///
    /// The type `*` names the subscription of a handler without `on`. If `message_type` is only
    /// [ignored](crate::InboxBuilder::ignore), that ends instead.
    ///
    /// A process that still has the handler subscribes again within a minute, but **it misses the messages in
    /// between**.
    ///
    /// Returns the number of new dead letters, or `None` if there was neither such a subscription nor such a message.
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
    /// let operator = admin.as_operator("ada");
    /// operator.outbox().unsubscribe("receipts", "fax", None).await?;
    /// operator.outbox().unsubscribe("receipts", "mail", Some("Refunded")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn unsubscribe(
        &self,
        destination: &str,
        consumer: &str,
        message_type: Option<&str>,
    ) -> Result<Option<u64>, AdminError>
    where
        R: CanChange,
    {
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
                Box::pin(async move {
                    // A relay's round that has read the old record must not store more rows after the search for them.
                    session.outbox().lock().await?;
                    session.relay().update(remove).await
                })
            });
            let was_recorded = writing.await?.ok_or_else(|| AdminError::NotLocal {
                destination: destination.to_owned(),
            })?;
            let canceled = match message_type {
                Some(name) => {
                    self.cancel_unsubscribed(destination, consumer, name)
                        .await?
                }
                None => 0,
            };
            Ok((was_recorded || canceled > 0).then_some(canceled))
        };
        let of_type = message_type.map(|name| format!("the type {name:?} of "));
        let action = format!(
            "unsubscribe `{consumer}` from {}the destination `{destination}`",
            of_type.unwrap_or_default()
        );
        self.admin
            .audited(action, work, |canceled| {
                format!("{} dead-lettered", canceled.unwrap_or(0))
            })
            .await
    }

    /// Dead-letters the waiting messages of a type that is no longer subscribed, and returns their number.
    async fn cancel_unsubscribed(
        &self,
        destination: &str,
        consumer: &str,
        name: &str,
    ) -> Result<u64, AdminError> {
        let (mut next, mut total) = (Some(0), 0);
        while let Some(after) = next {
            let writing = self.admin.write("a waiting message", move |session, _| {
                Box::pin(async move {
                    // Each batch reads the record, because a process that has the handler may subscribe again.
                    let mut all = session.relay().get().await?.destinations;
                    let own = all.get_mut(destination).and_then(|it| it.remove(consumer));
                    let remaining = own.unwrap_or_default();
                    session
                        .messages()
                        .cancel_unsubscribed(destination, consumer, name, &remaining, after)
                        .await
                })
            });
            let (canceled, last) = writing.await?;
            (next, total) = (last, total + canceled);
            tokio::time::sleep(BATCH_PAUSE).await;
        }
        Ok(total)
    }
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    pub(super) async fn destinations(&self) -> Result<Destinations, AdminError> {
        let reading = self.read(|conn, statements| {
            Box::pin(async move { RelayRows::<Db>::new(conn, *statements).get().await })
        });
        Ok(reading.await?.destinations)
    }
}
