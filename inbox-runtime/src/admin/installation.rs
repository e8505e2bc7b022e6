//! The name by which an operator tells one installation from another.
//!
//! No single fact is enough. A restored copy has everything that the original's tables record, and every tunnel has
//! the address `localhost`.

use std::collections::BTreeSet;

use super::{Admin, AdminError, Role};
use crate::db::{InboxDatabase, address, read_namespace, read_server_name};
use crate::reports::documents::ProcessReport;

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns the part of the [installation's name](Self::installation) that is known even if the database is down.
    ///
    /// It describes where the tables are, and contains no credentials.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let name = admin.installation().await.unwrap_or_else(|_| admin.address());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn address(&self) -> String {
        address::<Db>(&self.pool.connect_options(), self.statements())
    }

    pub(super) async fn installation_of(
        &self,
        running: &[&ProcessReport],
    ) -> Result<String, AdminError> {
        let reading = self.read(|conn, statements| {
            Box::pin(async move {
                let generated = read_namespace::<Db>(conn, *statements).await?;
                Ok((generated, read_server_name::<Db>(conn).await?))
            })
        });
        let (generated, server) = reading.await?;
        let configured = running
            .iter()
            .filter(|report| report.namespace != generated)
            .filter_map(|report| report.namespace.clone());
        let mut parts = Vec::from_iter(BTreeSet::from_iter(configured));
        parts.push(self.address());
        parts.extend(server.map(|name| format!("server {name}")));
        Ok(parts.join(", "))
    }
}
