//! The public methods for outbox messages.

use std::collections::BTreeSet;

use inbox_core::__internal::MAX_DESTINATION_BYTES;
use inbox_core::Envelope;

use super::audit::{MAX_NAMED, one_message, some_messages};
use super::scopes::with_trimmed_ids;
use super::transaction::BATCH_PAUSE;
use super::validate::{check_filter, check_text};
use super::{Admin, AdminError, CanChange, Filter, Page, Progress, ReadOnly, Role};
use crate::db::{
    FailureText, InboxDatabase, OutboxEntry, OutboxId, OutboxSize, OutboxState, ResendReport,
};

/// The number of messages changed per transaction.
const BATCH_SIZE: u32 = 1000;

const SUBJECT: &str = "the outbox";

/// A relay moves messages through the states in this order, so a search misses none.
const STATES: [OutboxState; 5] = {
    use OutboxState::{Dead, Deferred, Pending, Resending, Scheduled};
    [Scheduled, Pending, Deferred, Resending, Dead]
};

/// The filter conditions that select unsent messages.
const UNSENT: &[&str] = &[
    "destination",
    "tenant",
    "message_ids",
    "since",
    "until",
    "as_of",
    "id",
    "limit",
];

/// A handle for managing outbox messages. Created by [`Admin::outbox`].
///
/// The [guide](crate::guide::outbox) explains when an outbox message is dead-lettered.
///
/// # Cancel safety
///
/// You can drop the future of any method. Each transaction commits or rolls back completely, as described for
/// [`Admin`].
///
/// # Examples
///
/// ```no_run
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// use inbox_runtime::admin::{Filter, OutboxState};
///
/// for entry in admin.outbox().list(OutboxState::Dead, &Filter::new()).await?.entries {
///     println!("{} for {}: {:?}", entry.id, entry.destination, entry.failure);
/// }
/// // After creating the missing queue:
/// admin.as_operator("ada").outbox().retry_all(&Filter::new()).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Outbox<Db: InboxDatabase, R: Role = ReadOnly> {
    pub(super) admin: Admin<Db, R>,
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns a handle that lists, retries, redirects, discards and resends outbox messages.
    #[must_use]
    pub fn outbox(&self) -> Outbox<Db, R> {
        Outbox {
            admin: self.clone(),
        }
    }
}

impl<Db: InboxDatabase, R: Role> Outbox<Db, R> {
    /// Counts the unsent messages in each state.
    ///
    /// # Errors
    ///
    /// Returns an error if the query fails.
    pub async fn size(&self) -> Result<OutboxSize, AdminError> {
        self.admin
            .read_outbox(|rows, _| Box::pin(rows.size()))
            .await
    }

    /// Returns one page of the messages in the given state, oldest first.
    ///
    /// The filter supports `destination`, `tenant`, `message_ids`, `since`, `until`, `as_of`, `id`, `after` and `limit`.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn list(
        &self,
        state: OutboxState,
        filter: &Filter,
    ) -> Result<Page<OutboxEntry>, AdminError> {
        check_filter(filter, "listing the outbox", &[UNSENT, &["after"]])?;
        let filter = &with_trimmed_ids(filter);
        let reading = self
            .admin
            .read_outbox(|rows, _| Box::pin(rows.list(state, filter)));
        Ok(Page::new(reading.await?, filter.page_size(), |entry| {
            entry.id.0
        }))
    }

    /// Returns a message with its headers and payload, or `None` if it was discarded or purged.
    ///
    /// # Errors
    ///
    /// Returns an error if the query fails or the saved headers are invalid.
    pub async fn get(&self, id: impl Into<OutboxId>) -> Result<Option<Envelope>, AdminError> {
        let OutboxId(id) = id.into();
        self.admin
            .read_outbox(move |rows, _| Box::pin(rows.message(id)))
            .await
    }

    /// Counts the unsent messages for a destination, which [`redirect`](Self::redirect) would change.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    pub async fn count_unsent(&self, destination: &str) -> Result<u64, AdminError> {
        Ok(self.unsent_ids(destination).await?.len() as u64)
    }

    /// Makes a dead or scheduled message due immediately.
    ///
    /// This includes a message that is deferred until its next attempt. A relay sends the message at its next poll,
    /// followed by any messages that it was blocking.
    ///
    /// `id` is the row id from [`list`](Self::list), not the message id.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotInOutbox`] if there is no such message, or an error if a statement fails.
    pub async fn retry(&self, id: impl Into<OutboxId>) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let OutboxId(id) = id.into();
        let work = async {
            let wanted = "dead or scheduled message";
            match self.retry_ids(&[id]).await? {
                0 => Err(AdminError::NotInOutbox { id, wanted }),
                _ => Ok(()),
            }
        };
        let action = format!("retry outbox message {id}{}", self.named(id).await);
        self.admin
            .audited(action, work, |()| "due now".to_owned())
            .await
    }

    /// [Retries](Self::retry) the matching dead letters in the outbox, and returns how many there were.
    ///
    /// The filter supports the conditions of [`list`](Self::list), except `after`. With a `limit`, only the oldest
    /// messages are retried.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the messages that were already changed stay due. Call it again to retry the rest.
    pub async fn retry_all(&self, filter: &Filter) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        check_filter(filter, "retrying the outbox's dead letters", &[UNSENT])?;
        let limit = filter.limit.unwrap_or(u32::MAX).min(MAX_NAMED + 1);
        let first = self
            .list(OutboxState::Dead, &filter.clone().limit(limit))
            .await?;
        let first = some_messages(first.entries.iter().map(|it| &*it.message_id));
        let action = format!("retry dead letters in the outbox ({filter}){first}");
        let work = async {
            self.retry_ids(&self.ids(OutboxState::Dead, filter).await?)
                .await
        };
        self.admin
            .audited(action, work, |count| format!("{count} due now"))
            .await
    }

    /// Changes the destination of unsent messages from `from` to `to`, and returns how many were changed.
    ///
    /// Fix the code that publishes to `from` before you call this. The messages keep their ids and their order, and
    /// dead letters are retried. A message that a relay is already sending may still go to `from`.
    ///
    /// Use this for a misspelled destination, and not to [rename a consumer](crate::guide::renaming).
    /// The new one has no claims, so it would run the copies of jobs that the old one has finished.
    ///
    /// # Errors
    ///
    /// Returns an error if `to` is invalid, a relay keeps the outbox locked for too long, or a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, some messages may already be redirected. Call it again to redirect the rest.
    pub async fn redirect(&self, from: &str, to: &str) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        check_text("destination", to, MAX_DESTINATION_BYTES)?;
        let work = async {
            let mut redirected = 0;
            for ids in self.unsent_ids(from).await?.chunks(BATCH_SIZE as usize) {
                let writing = self.admin.write(SUBJECT, move |session, _| {
                    Box::pin(async move { session.outbox().redirect(ids, to).await })
                });
                redirected += writing.await?;
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            Ok(redirected)
        };
        let action = format!("redirect outbox messages from `{from}` to `{to}`");
        self.admin
            .audited(action, work, |count| format!("{count} redirected"))
            .await
    }

    /// Deletes an unsent message, which unblocks later messages with the same key.
    ///
    /// If an earlier attempt to send the message was not confirmed, the broker may have received it anyway. A message
    /// that is being [resent](Self::resend) is not deleted, but counts as sent again.
    ///
    /// `id` is the row id from [`list`](Self::list), not the message id.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotInOutbox`] if there is no such message. Also returns an error if a relay keeps the
    /// outbox locked for too long, or if a statement fails.
    pub async fn discard(&self, id: impl Into<OutboxId>) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let OutboxId(id) = id.into();
        let work = async {
            let writing = self.admin.write(SUBJECT, move |session, _| {
                Box::pin(async move { session.outbox().discard(id).await })
            });
            let wanted = "unsent message";
            writing
                .await?
                .then_some(())
                .ok_or(AdminError::NotInOutbox { id, wanted })
        };
        let action = format!("discard outbox message {id}{}", self.named(id).await);
        self.admin
            .audited(action, work, |()| "discarded".to_owned())
            .await
    }

    /// Counts the messages that [`resend`](Self::resend) would send again, and those that it cannot recover.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn count_sent(&self, filter: &Filter) -> Result<ResendReport, AdminError> {
        let supported = ["destination", "tenant", "since", "until", "as_of"];
        check_filter(filter, "resending messages", &[&supported])?;
        self.admin
            .read_outbox(|rows, _| Box::pin(rows.count_sent(filter)))
            .await
    }

    /// Sends sent messages again with their original ids and creation times, after a broker or a receiver lost them.
    ///
    /// **A receiver applies the messages again if it has no inbox, has
    /// [no claims for them](crate::guide::sources#moving-a-source-back), or uses a broker's id.** Follow the
    /// [runbook](crate::guide::resending).
    ///
    /// The filter supports `destination`, `tenant`, `since`, `until` and `as_of`. An empty one selects every retained
    /// message. A message that was resent before belongs to every period from its first sending to its last.
    ///
    /// Returns when the messages are queued, and calls `progress` after each batch. Relays then send them alongside
    /// new messages, and [`OutboxSize::resending`] counts those that are left.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported, a relay keeps the outbox locked for too long, or a statement
    /// fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the messages that were already queued are still sent. Call it again to resend the whole
    /// period, including those.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let filter = Filter::new().destination("charges");
    /// let operator = admin.as_operator("ada");
    /// let report = operator.outbox().resend(&filter, |progress| println!("{progress}")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn resend(
        &self,
        filter: &Filter,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<ResendReport, AdminError>
    where
        R: CanChange,
    {
        let total = self.count_sent(filter).await?.messages;
        let work = async {
            let last = self.admin.write(SUBJECT, |session, _| {
                Box::pin(async move { session.outbox().last_id_after_round().await })
            });
            let (last, mut after, mut done) = (last.await?, 0, 0);
            loop {
                let reading = self.admin.read_outbox(|rows, _| {
                    Box::pin(rows.sent_ids(filter, after, last, BATCH_SIZE))
                });
                let ids = &reading.await?;
                let Some(&end) = ids.last() else { break };
                let writing = self.admin.write(SUBJECT, move |session, _| {
                    Box::pin(async move { session.outbox().resend(ids).await })
                });
                done += writing.await? as u64;
                after = end;
                progress(Progress { done, total });
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            // The purge or an erasure may have reached some messages first.
            let mut report = self.count_sent(filter).await?;
            report.messages = done;
            Ok(report)
        };
        let action = format!("resend outbox messages ({filter})");
        let summary =
            |report: &ResendReport| format!("{} queued{}", report.messages, report.omissions());
        self.admin.audited(action, work, summary).await
    }

    /// Stops [resending](Self::resend) to one destination or to all, and returns how many messages were left.
    ///
    /// They count as sent again, even if their resend was dead-lettered. Those that a relay is already sending may
    /// still arrive.
    ///
    /// # Errors
    ///
    /// Returns an error if a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, some messages may still be resent. Call it again to stop the rest.
    pub async fn cancel_resend(&self, destination: Option<&str>) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        let work = async {
            let (mut canceled, filter) = (0, destination.into_iter());
            let filter = &filter.fold(Filter::new(), Filter::destination);
            for state in [OutboxState::Resending, OutboxState::Dead] {
                let ids = self.ids(state, filter).await?;
                for ids in ids.chunks(BATCH_SIZE as usize) {
                    let writing = self.admin.write(SUBJECT, move |session, _| {
                        Box::pin(async move { session.outbox().cancel_resends(ids).await })
                    });
                    canceled += writing.await? as u64;
                    tokio::time::sleep(BATCH_PAUSE).await;
                }
            }
            Ok(canceled)
        };
        let action = format!(
            "cancel the resend to {}",
            destination.unwrap_or("all destinations")
        );
        self.admin
            .audited(action, work, |count| format!("{count} canceled"))
            .await
    }

    /// Lets relays start that know the outbox's broker under another name, for example after its address changed.
    ///
    /// `name` is the [broker name](inbox_core::adapter::Publisher::broker_name) from the error of `build()`. Earlier
    /// names stay accepted, so you can roll back. **Any running relay may send any message**, so do not accept the
    /// broker of another service. Returns `false` if the name was already accepted.
    ///
    /// # Errors
    ///
    /// Returns an error if `name` is blank or a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").outbox().accept_broker("rabbitmq:rabbit.internal:5672").await?;
    /// # Ok(()) }
    /// ```
    pub async fn accept_broker(&self, name: &str) -> Result<bool, AdminError>
    where
        R: CanChange,
    {
        check_text("broker name", name, FailureText::MAX_BYTES)?;
        let work = self.admin.write(SUBJECT, move |session, _| {
            Box::pin(async move {
                session
                    .relay()
                    .update(|record| {
                        let is_new = !record.brokers.iter().any(|one| one == name);
                        if is_new {
                            record.brokers.push(name.to_owned());
                        }
                        is_new
                    })
                    .await
            })
        });
        let action = format!("accept the broker `{name}` for the outbox");
        self.admin
            .audited(action, work, |_| "accepted".to_owned())
            .await
    }

    /// Lets the retention of sent messages become shorter, as [`Admin::reset_retention`] does for a consumer.
    ///
    /// # Errors
    ///
    /// Returns an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").outbox().reset_retention().await?;
    /// # Ok(()) }
    /// ```
    pub async fn reset_retention(&self) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let work = self.admin.write(SUBJECT, |session, _| {
            Box::pin(async move { session.relay().reset_retention().await })
        });
        let action = "reset the retention of the outbox".to_owned();
        self.admin
            .audited(action, work, |()| "done".to_owned())
            .await
    }

    /// Clears the standbys that relays have recorded, as [`Admin::reset_durability`] does for a consumer.
    ///
    /// Relays still wait for the standbys of every consumer.
    ///
    /// # Errors
    ///
    /// Returns an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").outbox().reset_durability().await?;
    /// # Ok(()) }
    /// ```
    pub async fn reset_durability(&self) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let work = self.admin.write(SUBJECT, |session, _| {
            Box::pin(async move { session.relay().reset_standbys().await })
        });
        let action = "reset the durability of the outbox".to_owned();
        self.admin
            .audited(action, work, |()| "done".to_owned())
            .await
    }

    async fn retry_ids(&self, ids: &[i64]) -> Result<u64, AdminError> {
        let mut retried = 0;
        for ids in ids.chunks(BATCH_SIZE as usize) {
            let writing = self.admin.write(SUBJECT, move |session, _| {
                Box::pin(async move { session.outbox().retry(ids).await })
            });
            retried += writing.await? as u64;
            tokio::time::sleep(BATCH_PAUSE).await;
        }
        Ok(retried)
    }

    /// Returns the ids of the unsent messages for a destination, oldest first.
    async fn unsent_ids(&self, destination: &str) -> Result<Vec<i64>, AdminError> {
        let (mut ids, filter) = (BTreeSet::new(), Filter::new().destination(destination));
        for state in STATES {
            ids.extend(self.ids(state, &filter).await?);
        }
        Ok(Vec::from_iter(ids))
    }

    /// Returns the ids of the matching messages, oldest first. It has no limit unless the filter has.
    async fn ids(&self, state: OutboxState, filter: &Filter) -> Result<Vec<i64>, AdminError> {
        let limit = filter.limit.map_or(usize::MAX, |it| it as usize);
        let (mut next, mut ids) = (Some(0), Vec::new());
        while let Some(after) = next.filter(|_| ids.len() < limit) {
            let batch = filter.clone().after(after).limit(BATCH_SIZE);
            let page = self.list(state, &batch).await?;
            ids.extend(page.entries.iter().map(|entry| entry.id.0));
            next = page.next;
        }
        ids.truncate(limit);
        Ok(ids)
    }

    /// Names a message for the audit log. The action itself reports a row that cannot be read.
    async fn named(&self, id: i64) -> String {
        for state in STATES {
            let page = self.list(state, &Filter::new().id(id)).await;
            if let Some(it) = page.iter().flat_map(|it| &it.entries).next() {
                return one_message(None, Some(&it.message_id), it.tenant.as_deref());
            }
        }
        String::new()
    }
}
