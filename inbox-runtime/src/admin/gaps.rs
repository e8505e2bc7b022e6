//! Shows and clears the alert for missed messages.

use super::{Admin, AdminError, CanChange, Role};
use crate::db::InboxDatabase;
use crate::observe::{Alert, AlertDetail, AlertKind, Subject};

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Clears a source's [alert for missed messages](AlertKind::MessagesMissed). Returns `false` if it has none.
    ///
    /// This recovers nothing, so let the producer resend the messages first. Only a new loss raises the alert again.
    /// Running processes follow within six [report intervals](crate::InboxBuilder::report_interval).
    ///
    /// # Errors
    ///
    /// Returns an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").clear_missed("orders").await?;
    /// # Ok(()) }
    /// ```
    pub async fn clear_missed(&self, source: &str) -> Result<bool, AdminError>
    where
        R: CanChange,
    {
        let work = self.write("the alert", |session, _| {
            Box::pin(async move { session.reports().clear_gaps(source).await })
        });
        let action = format!("clear the missed messages of source `{source}`");
        self.audited(action, work, |_| "done".to_owned()).await
    }

    pub(super) async fn gap_alerts(&self) -> Result<Vec<Alert>, AdminError> {
        let details = self.read_reports(|rows, _| Box::pin(rows.gap_alerts()));
        let alerts = details
            .await?
            .into_iter()
            .map(|(source, (since, description))| {
                Alert::new(
                    AlertKind::MessagesMissed,
                    Subject::source(&source),
                    Some(since),
                    AlertDetail::of_gap(&source, &description),
                )
            });
        Ok(alerts.collect())
    }
}
