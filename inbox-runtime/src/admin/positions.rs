//! Accepts a position at a broker that does not fit the claims.

use super::{Admin, AdminError, CanChange, Role};
use crate::db::InboxDatabase;

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Lets a source open at its current position in the broker's log, although that
    /// [does not fit the claims](crate::guide::sources#moving-a-source-back).
    ///
    /// Messages that the database lacks are then lost, or messages from before a consumer's first one are run. It applies
    /// to the next check of the position, which a closed source repeats within seconds.
    ///
    /// # Errors
    ///
    /// Returns an error if no position is recorded for the source, or if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").accept_position("orders").await?;
    /// # Ok(()) }
    /// ```
    pub async fn accept_position(&self, source: &str) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let work = async {
            let accepting = self.write("the position", |session, _| {
                Box::pin(async move {
                    let mut all = session.marks().locked(source).await?;
                    all.retain(|_, marks| !marks.partitions.is_empty());
                    for (consumer, marks) in &mut all {
                        marks.is_accepted = true;
                        session.marks().put(source, consumer, marks).await?;
                    }
                    Ok(!all.is_empty())
                })
            });
            accepting.await?.then_some(()).ok_or_else(|| AdminError::InvalidText {
                what: "source",
                text: source.to_owned(),
                problem: "no position is recorded for it; copy its name from the alert in `inbox status`".to_owned(),
            })
        };
        let action = format!("accept the position of source `{source}`");
        self.audited(action, work, |()| "done".to_owned()).await
    }
}
