//! Messages that wait before their id is known: because a transform is down, or as the replay of an invalid message.
//!
//! Each consumer gets its own row, which is identified like a delivery when it runs, and is then deleted.
//!
//! If the message was not routed either, no single process may know which consumers take it, because versions and
//! roles differ. Its rows therefore list their *recipients*. Each consumer that does not take the message
//! *declines* it in that list, and the last one to decline dead-letters it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::lease::Lease;
use super::park::WaitingMessage;
use super::rows::StoredRows;
use crate::db::claim::ClaimKey;
use crate::db::content::Content;
use crate::db::dead_letter::DeadLetterEntry;
use crate::db::dead_letters::check_written;
use crate::db::dialect::Dialect;
use crate::db::driver::{Query, run};
use crate::db::lock::lock;
use crate::db::placeholder;

/// The columns that hold a message, both here and in the dead letters.
const CONTENT: &str = "source, message_type, headers, payload";

/// The consumers that got a row for an unrouted message, and whether each has declined it.
///
/// Displays as the value of the `recipients` column, such as `!audit billing` after `audit` has declined.
#[derive(Debug, Clone, Default)]
pub(crate) struct Recipients(BTreeMap<String, bool>);

impl Recipients {
    fn parse(column: &str) -> Self {
        let parse = |word: &str| {
            (
                word.trim_start_matches('!').to_owned(),
                word.starts_with('!'),
            )
        };
        Self(column.split_whitespace().map(parse).collect())
    }

    /// Returns all names, including those that have declined, because a replay asks them again.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns `true` if the consumer has taken the message, or still has a row for it.
    pub(crate) fn reaches(&self, consumer: &str) -> bool {
        self.0.get(consumer) == Some(&false)
    }

    pub(super) fn add(&mut self, consumer: &str) {
        self.0.insert(consumer.to_owned(), false);
    }

    pub(super) fn remove(&mut self, consumer: &str) {
        self.0.remove(consumer);
    }

    fn decline(&mut self, consumer: &str) {
        self.0.insert(consumer.to_owned(), true);
    }
}

impl<'a> FromIterator<&'a str> for Recipients {
    fn from_iter<I: IntoIterator<Item = &'a str>>(consumers: I) -> Self {
        Self(
            consumers
                .into_iter()
                .map(|name| (name.to_owned(), false))
                .collect(),
        )
    }
}

impl fmt::Display for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |name: &str| match self.reaches(name) {
            true => name.to_owned(),
            false => format!("!{name}"),
        };
        f.write_str(&Vec::from_iter(self.iter().map(word)).join(" "))
    }
}

/// A row whose message has yet to be identified.
#[derive(Debug, Clone)]
pub(crate) struct Unidentified {
    pub(in crate::db) row: i64,
    /// The id that the message's rows share.
    pub(in crate::db) placeholder: String,
    /// Empty if the message was already routed to the row's consumer.
    pub(crate) recipients: Recipients,
}

impl Unidentified {
    /// Interprets a row's `id`, `message_id` and `recipients`. Returns `None` if the message is identified.
    pub(super) fn of_row(row: i64, message_id: &str, recipients: Option<&str>) -> Option<Self> {
        Some(Self {
            recipients: Recipients::parse(recipients?),
            placeholder: message_id.to_owned(),
            row,
        })
    }

    pub(crate) fn is_unrouted(&self) -> bool {
        !self.recipients.0.is_empty()
    }

    /// Returns the dead letter that the message was replayed from.
    pub(crate) fn dead_letter(&self) -> Option<i64> {
        placeholder::letter(&self.placeholder)
    }
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Parks a message for the consumer that it was `routed_to`, or else for each of `recipients`.
    pub(crate) async fn park_unidentified(
        &mut self,
        routed_to: Option<&str>,
        recipients: &Recipients,
        source: &str,
        content: Content<'_>,
        delay: Duration,
    ) -> sqlx::Result<()> {
        let id = placeholder::of_parked();
        let (consumers, column) = rows_for(routed_to, recipients)?;
        for consumer in consumers {
            let key = ClaimKey::new(consumer, &id);
            self.park(
                &WaitingMessage {
                    key,
                    source,
                    content,
                },
                delay,
            )
            .await?;
        }
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET recipients = $2, delayed_since = stored_at WHERE message_id = $1",
            self.table
        ));
        update
            .id(&*id)
            .text(&*column)
            .uncached()
            .execute(self.conn)
            .await
            .map(drop)
    }

    /// Queues a locked dead letter that has no claim key. Returns `false` if its last replay still has a row.
    pub(super) async fn queue_unidentified(
        &mut self,
        entry: &DeadLetterEntry,
    ) -> sqlx::Result<bool> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let letters = &Db::table_names(self.statements).dead_letters;
        let id = placeholder::of_replay(entry.id);
        let select = Query::<Db>::new(format!(
            "SELECT id FROM {table} WHERE message_id = $1 LIMIT 1"
        ));
        if select
            .id(&*id)
            .uncached()
            .optional(self.conn)
            .await?
            .is_some()
        {
            return Ok(false);
        }
        let recipients = Recipients::from_iter(entry.recipients.iter().map(String::as_str));
        let (consumers, column) = rows_for(entry.consumer.as_deref(), &recipients)?;
        for consumer in consumers {
            let insert = ClaimKey::new(consumer, &id).query::<Db>(format!(
                "INSERT INTO {table} (message_id, consumer_name, recipients, {CONTENT}, delayed_since, next_attempt_at) \
                 SELECT $1, $2, $3, {CONTENT}, first_failed_at, {now} FROM {letters} WHERE id = $4"
            ));
            self.insert_copy(insert.text(&*column).integer(entry.id))
                .await?;
        }
        Ok(true)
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
        self.lock_recipients().await?;
        // If the lease was lost, its new holder decides.
        if !self.hold(lease).await? {
            return Ok(true);
        }
        self.update_recipients(lease.row, consumer, |recipients| {
            recipients.decline(consumer);
            takers.iter().for_each(|taker| recipients.add(taker));
        })
        .await
    }

    /// Takes the lock for changing recipients, which must precede the locks on their rows.
    pub(super) async fn lock_recipients(&mut self) -> sqlx::Result<()> {
        lock::<Db>(self.conn, self.statements, "recipients").await
    }

    /// Changes the recipients of the message in a locked row of `consumer`, and adds and deletes rows to match.
    /// Returns `false`, and changes nothing, if the message would reach nobody.
    pub(super) async fn update_recipients(
        &mut self,
        row: i64,
        consumer: &str,
        change: impl FnOnce(&mut Recipients),
    ) -> sqlx::Result<bool> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let select = Query::<Db>::new(format!(
            "SELECT message_id, recipients FROM {table} WHERE id = {row}"
        ));
        let found = select.uncached().one(self.conn).await?;
        let (id, before) = (found.text(0)?, Recipients::parse(&found.text(1)?));
        let mut after = before.clone();
        change(&mut after);
        let reached = Vec::from_iter(after.iter().filter(|name| after.reaches(name)));
        if reached.is_empty() {
            return Ok(false);
        }
        let update = Query::<Db>::new(format!(
            "UPDATE {table} SET recipients = $2 WHERE message_id = $1"
        ));
        update
            .id(&*id)
            .text(&*after.to_string())
            .uncached()
            .execute(self.conn)
            .await?;
        for added in reached {
            if before.reaches(added) {
                continue;
            }
            let insert = Query::<Db>::new(format!(
                "INSERT INTO {table} (message_id, consumer_name, recipients, {CONTENT}, delayed_since, next_attempt_at) \
                 SELECT message_id, $1, recipients, {CONTENT}, delayed_since, {now} FROM {table} WHERE id = {row}"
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
        check_written(inserted.map_err(Db::name_sequence)?)
    }
}

/// Returns the consumers that get a row, and the value of the `recipients` column in those rows.
fn rows_for<'a>(
    routed_to: Option<&'a str>,
    recipients: &'a Recipients,
) -> sqlx::Result<(Vec<&'a str>, String)> {
    match routed_to {
        Some(consumer) => Ok((vec![consumer], String::new())),
        None if recipients.0.is_empty() => Err(sqlx::Error::Protocol(
            "the message has neither a consumer nor recipients".to_owned(),
        )),
        None => Ok((recipients.iter().collect(), recipients.to_string())),
    }
}
