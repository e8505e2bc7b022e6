//! Messages that wait before their id is known: because a transform is down, or as the replay of a message whose id was
//! invalid or taken.
//!
//! Each consumer gets its own row, which is identified like a delivery when it runs, and is then deleted.
//!
//! If the message was not routed either, no single process may know which consumers take it, because versions and
//! roles differ. Its rows therefore list their *recipients*. Each consumer that does not take the message
//! *declines* it in that list, and the last one to decline dead-letters it.

use std::time::Duration;

use super::lease::Lease;
use super::rows::StoredRows;
use crate::db::database::Storing;
use crate::db::driver::lock::lock;
use crate::db::driver::query::{Query, run};
use crate::db::tables::dead_letters::check_written;
use crate::db::values::content::Content;
use crate::db::values::dead_letter::DeadLetterEntry;
use crate::db::values::failure_text::FailureText;
use crate::db::values::unidentified::{Recipients, RowOrigin};
use crate::db::values::user_data::CONTENT;

/// The other columns that every insert sets.
const NEW_ROW: &str =
    "origin, origin_id, consumer_name, recipients, delayed_since, next_attempt_at";

/// The condition that the row `queued` holds the unidentified replay of the dead letter `letter`.
///
/// `origin_id` is nearly always NULL, so MySQL may find its index useless. The last term offers it another one.
pub(in crate::db) const IS_REPLAY_OF_LETTER: &str =
    "queued.origin_id = letter.id AND queued.origin = 'replayed' AND queued.message_id IS NULL";

impl<Db: Storing> StoredRows<'_, Db> {
    /// Parks a message for the consumer that it was `routed_to`, or else for each of `recipients`.
    pub(crate) async fn park_unidentified(
        &mut self,
        routed_to: Option<&str>,
        recipients: &Recipients,
        source: &str,
        content: Content<'_>,
        delay: Duration,
        error: Option<&FailureText>,
    ) -> sqlx::Result<()> {
        let origin = RowOrigin::parked();
        let columns = content.columns(source);
        let (consumers, recipients) = rows_for(routed_to, recipients)?;
        for consumer in consumers {
            let insert = origin.query::<Db>(format!(
                "INSERT INTO {} ({NEW_ROW}, {CONTENT}, last_error) \
                 VALUES ($1, $2, $3, $4, {}, {}, $6, $7, $8, $9, $10, $11)",
                self.table,
                Db::CURRENT_TIME,
                Db::now_plus("$5"),
            ));
            let insert = insert
                .id(consumer)
                .text(recipients.as_deref())
                .integer(delay.as_micros())
                .content(&columns)
                .failure(error);
            self.insert_copy(insert).await?;
        }
        Ok(())
    }

    /// Queues a locked dead letter whose id is to be read again.
    pub(crate) async fn queue_unidentified(&mut self, entry: &DeadLetterEntry) -> sqlx::Result<()> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let letters = &self.tables.dead_letters;
        let origin = RowOrigin::Replayed(entry.id.0);
        let recipients = Recipients::from_iter(entry.recipients.iter().map(String::as_str));
        let (consumers, recipients) = rows_for(entry.consumer.as_deref(), &recipients)?;
        for consumer in consumers {
            let insert = origin.query::<Db>(format!(
                "INSERT INTO {table} ({NEW_ROW}, {CONTENT}) \
                 SELECT $1, $2, $3, $4, first_failed_at, {now}, {CONTENT} FROM {letters} WHERE id = $2"
            ));
            self.insert_copy(insert.id(consumer).text(recipients.as_deref()))
                .await?;
        }
        Ok(())
    }

    pub(in crate::db) async fn has_unidentified_replay(
        &mut self,
        entry: &DeadLetterEntry,
    ) -> sqlx::Result<bool> {
        let select = RowOrigin::Replayed(entry.id.0).query::<Db>(format!(
            "SELECT id FROM {} WHERE origin = $1 AND origin_id = $2 LIMIT 1",
            self.table
        ));
        Ok(select.optional(self.conn).await?.is_some())
    }

    /// Records that `takers` are the consumers of this process that take the unrouted message in a row of `consumer`.
    ///
    /// Returns `false`, and changes nothing, if no consumer is left that has taken the message or still may.
    pub(crate) async fn route(
        &mut self,
        lease: Lease,
        consumer: &str,
        takers: &Recipients,
    ) -> sqlx::Result<bool> {
        // This must precede the locks on the message's rows.
        lock::<Db>(self.conn, self.statements, "recipients").await?;
        // If the lease was lost, its new holder decides.
        if !self.lock_leased(lease).await? {
            return Ok(true);
        }
        let (table, row, now) = (self.table, lease.row, Db::CURRENT_TIME);
        let select = Query::<Db>::new(format!(
            "SELECT origin, origin_id, recipients, declined_by FROM {table} WHERE id = {row}"
        ));
        let found = select.uncached().one(self.conn).await?;
        let before = Recipients::read(&found)?;
        let mut after = before.clone();
        after.decline(consumer);
        takers.iter().for_each(|taker| after.add(taker));
        let reached = Vec::from_iter(after.iter().filter(|name| after.reaches(name)));
        if reached.is_empty() {
            return Ok(false);
        }
        let update = RowOrigin::read(&found)?.query::<Db>(format!(
            "UPDATE {table} SET recipients = $3, declined_by = $4 WHERE origin = $1 AND origin_id = $2"
        ));
        update
            .text(&*after.to_string())
            .text(&*after.declined_by())
            .execute(self.conn)
            .await?;
        for added in reached {
            if before.reaches(added) {
                continue;
            }
            let insert = Query::<Db>::new(format!(
                "INSERT INTO {table} ({NEW_ROW}, declined_by, {CONTENT}) \
                 SELECT origin, origin_id, $1, recipients, delayed_since, {now}, declined_by, {CONTENT} \
                 FROM {table} WHERE id = {row}"
            ));
            self.insert_copy(insert.id(added)).await?;
        }
        if !after.reaches(consumer) {
            run::<Db>(self.conn, format!("DELETE FROM {table} WHERE id = {row}")).await?;
        }
        Ok(true)
    }

    async fn insert_copy(&mut self, insert: Query<'_, Db>) -> sqlx::Result<()> {
        let inserted = insert.uncached().execute(self.conn).await;
        check_written(inserted.map_err(Db::explain_sequence_error)?)
    }
}

/// Returns the consumers that get a row, and the value of the `recipients` column in those rows.
fn rows_for<'a>(
    routed_to: Option<&'a str>,
    recipients: &'a Recipients,
) -> sqlx::Result<(Vec<&'a str>, Option<String>)> {
    match routed_to {
        Some(consumer) => Ok((vec![consumer], None)),
        None if recipients.is_empty() => Err(sqlx::Error::Protocol(
            "the message has neither a consumer nor recipients".to_owned(),
        )),
        None => Ok((recipients.iter().collect(), Some(recipients.to_string()))),
    }
}
