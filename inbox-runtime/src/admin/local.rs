//! The public methods that change the record of a local destination.

use super::{AdminError, Outbox};
use crate::db::{Destination, InboxDatabase};

impl<Db: InboxDatabase> Outbox<Db> {
    /// Moves a [local destination](crate::guide::outbox#without-a-broker) to the broker, or back if `is_local` is set.
    ///
    /// Every relay follows from its next round. Messages that were already delivered stay where they are. Returns
    /// `false` if the destination was already there. `by` is the operator's name for the audit log.
    ///
    /// # Errors
    ///
    /// Returns an error if no inbox has ever declared the destination as local, or if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.outbox().set_local("receipts", false, "ada").await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_local(
        &self,
        destination: &str,
        is_local: bool,
        by: &str,
    ) -> Result<bool, AdminError> {
        let direction = if is_local { "back from" } else { "to" };
        let action = format!("move the destination `{destination}` {direction} the broker");
        self.change_destination(destination, by, action, &|recorded| {
            std::mem::replace(&mut recorded.is_local, is_local) != is_local
        })
        .await
    }

    /// Stops delivering the messages of a local destination to a retired consumer. Its waiting messages stay.
    ///
    /// A process that still runs the consumer subscribes it again within a minute, but **it misses the messages in
    /// between**. Returns `false` if it was not subscribed. `by` is the operator's name for the audit log.
    ///
    /// # Errors
    ///
    /// Returns an error if no inbox has ever declared the destination as local, or if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.outbox().unsubscribe("receipts", "fax", "ada").await?;
    /// # Ok(()) }
    /// ```
    pub async fn unsubscribe(
        &self,
        destination: &str,
        consumer: &str,
        by: &str,
    ) -> Result<bool, AdminError> {
        let action = format!("unsubscribe `{consumer}` from the destination `{destination}`");
        self.change_destination(destination, by, action, &|recorded| {
            recorded.consumers.remove(consumer).is_some()
        })
        .await
    }

    async fn change_destination(
        &self,
        name: &str,
        by: &str,
        action: String,
        change: &(dyn Fn(&mut Destination) -> bool + Sync),
    ) -> Result<bool, AdminError> {
        let work = async {
            let writing = self.admin.write("the outbox", move |session, _| {
                Box::pin(async move {
                    session
                        .relay()
                        .update(|record| record.destinations.get_mut(name).map(change))
                        .await
                })
            });
            writing.await?.ok_or_else(|| AdminError::NotLocal {
                destination: name.to_owned(),
            })
        };
        self.admin
            .audited(by, action, work, |_| "done".to_owned())
            .await
    }
}
