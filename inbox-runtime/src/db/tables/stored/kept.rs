//! The rows that a process has kept for a subscription that it lacks.
//!
//! They are ordinary rows, so every version can run them. Only their `last_error` marks them, until they are tried.

use std::time::Duration;

use super::rows::StoredRows;
use crate::db::database::Storing;
use crate::db::driver::query::one_by_one;
use crate::db::tables::claim::ClaimKey;
use crate::db::values::content::Content;
use crate::db::values::failure_text::FailureText;
use crate::db::values::unidentified::Recipients;

/// Rows are found by this text, so it must not change.
pub(in crate::db) const KEPT: &str = "kept by a process that lacks this subscription";

impl<Db: Storing> StoredRows<'_, Db> {
    /// Marks rows that this transaction has just stored.
    pub(crate) async fn mark_kept(&mut self, keys: &[ClaimKey<'_>]) -> sqlx::Result<()> {
        let update = |key: &ClaimKey<'_>| {
            format!(
                "UPDATE {} SET last_error = '{KEPT}' WHERE message_id = {} AND consumer_name = {}",
                self.table,
                Db::text_literal(key.message_id.encoded()),
                Db::text_literal(key.consumer),
            )
        };
        let updates = Vec::from_iter(keys.iter().map(update));
        one_by_one::<Db>(self.conn, updates).await.map(drop)
    }

    /// Keeps a message that only its consumer's own process can identify, or dead-letter.
    pub(crate) async fn keep_unidentified(
        &mut self,
        consumer: &str,
        source: &str,
        content: Content<'_>,
    ) -> sqlx::Result<()> {
        let (nobody, mark) = (Recipients::default(), FailureText::new(KEPT));
        self.park_unidentified(
            Some(consumer),
            &nobody,
            source,
            content,
            Duration::ZERO,
            Some(&mark),
        )
        .await
    }
}
