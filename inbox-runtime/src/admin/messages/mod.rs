//! The public methods for waiting, blocked and processed messages. Reruns are in `rerun.rs`.

mod reach;
mod rerun;

use super::audit::{MAX_NAMED, one_message, some_messages};
use super::dead_letters::Force;
use super::transaction::{BATCH_PAUSE, commit};
use super::validate::{check_filter, check_names_consumers, invalid_filter};
use super::{Admin, AdminError, CanChange, Filter, Page, Progress, ReadOnly, ReplayOutcome, Role};
use crate::db::{
    BlockedKey, InboxDatabase, ProcessedEntry, ReassignReport, Reassignment, Scan, WaitingDetails,
    WaitingEntry, WaitingId, WaitingState,
};
pub use reach::Unreachable;
pub use rerun::RerunReport;

/// The filter conditions that select waiting messages.
const WAITING: &[&str] = &[
    "consumer",
    "tenant",
    "source",
    "message_type",
    "message_ids",
    "ordering_key",
    "waiting_state",
    "since",
    "until",
    "id",
];

/// The filter conditions that select processed messages.
const PROCESSED: &[&str] = &[
    "consumer",
    "tenant",
    "message_type",
    "message_ids",
    "since",
    "until",
    "as_of",
];

/// A handle for managing the messages in `inbox_messages`. Created by [`Admin::messages`].
///
/// - A **waiting** message is parked until its next attempt, or stored and not yet started.
/// - A message **blocks** its ordering key once it is dead-lettered under `order_by`, or while others wait for its
///   retries. That message is called the key's *head*.
/// - In stored mode, a **processed** message is kept for its retention period, so you can [rerun](Self::rerun) it.
///
/// A head that is still retried is a waiting message, so [`retry_now`](Self::retry_now) and
/// [`dead_letter`](Self::dead_letter) apply to it. After a dead one, each of these actions unblocks the key:
///
/// | action | the head | its dead letter |
/// |---|---|---|
/// | [`resume`](Self::resume), or a replay of the dead letter | runs first | is closed |
/// | [`skip`](Self::skip) | stays dead | stays open |
/// | [`DeadLetters::discard`](super::DeadLetters::discard) | is deleted | is discarded |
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
/// use inbox_runtime::admin::Filter;
///
/// let operator = admin.as_operator("ada");
/// for key in operator.messages().blocked(&Filter::new().consumer("billing")).await?.entries {
///     println!("{} messages wait for {}", key.blocked_messages, key.ordering_key);
///     if !key.is_retrying {
///         operator.messages().resume(key.head).await?;
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Messages<Db: InboxDatabase, R: Role = ReadOnly> {
    admin: Admin<Db, R>,
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns a handle that manages waiting messages, blocked ordering keys and processed messages.
    #[must_use]
    pub fn messages(&self) -> Messages<Db, R> {
        Messages {
            admin: self.clone(),
        }
    }
}

impl<Db: InboxDatabase, R: Role> Messages<Db, R> {
    /// Lists waiting messages by consumer.
    ///
    /// The heads that [block](Self::blocked) their keys come first. Then a consumer's new messages come before its
    /// retries, replays and reruns, and both are sorted by due time. Messages behind another message come last.
    ///
    /// The filter supports `consumer`, `tenant`, `source`, `message_type`, `message_ids`, `ordering_key`,
    /// `waiting_state`, `since`, `until`, `id`, `after` and `limit`. With `after`, the list is sorted by row id instead.
    /// To read every message, start with `after(0)`, and continue after the last id of each list.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn waiting(&self, filter: &Filter) -> Result<Vec<WaitingEntry>, AdminError> {
        check_filter(
            filter,
            "listing waiting messages",
            &[WAITING, &["after", "limit"]],
        )?;
        let filter = &self.admin.resolve_ids(filter).await?;
        self.admin
            .read_messages(|rows, _| Box::pin(rows.waiting(filter)))
            .await
    }

    /// Returns a waiting message with its payload and headers. `id` is its [row id](WaitingEntry::id).
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotWaiting`], or an error if the query fails.
    pub async fn get(&self, id: impl Into<WaitingId>) -> Result<WaitingDetails, AdminError> {
        let WaitingId(id) = id.into();
        let reading = self
            .admin
            .read_messages(move |rows, _| Box::pin(rows.read_waiting(id)));
        reading.await?.ok_or(AdminError::NotWaiting { id })
    }

    /// Turns a waiting message into a dead letter with the reason `canceled`, which you can then replay or discard.
    ///
    /// Later messages with the same ordering key continue without it. A replay therefore runs it out of order, and
    /// ignores its `not_before` time. The handler's dead-letter hook does not run. If the message is a replayed dead
    /// letter, that dead letter reopens. If the message has yet to be identified, its copies can still run. An earlier
    /// attempt in a frozen process can [still make calls](crate::guide::external_calls#calls-from-a-frozen-process).
    ///
    /// `id` is the message's [row id](WaitingEntry::id).
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotWaiting`] if the message has started or finished, or an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let operator = admin.as_operator("ada");
    /// for entry in operator.messages().waiting(&Filter::new().ordering_key("acc-1")).await? {
    ///     operator.messages().dead_letter(entry.id).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn dead_letter(&self, id: impl Into<WaitingId>) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let WaitingId(id) = id.into();
        let subject = &format!("waiting message {id}");
        let work = async {
            let message = &self.get(id).await?;
            let canceling = self.admin.with_session(subject, |session, _| {
                Box::pin(async move {
                    self.admin.begin(session).await?;
                    if !session.messages().cancel(message).await? {
                        return Err(AdminError::NotWaiting { id });
                    }
                    commit(session, subject).await
                })
            });
            canceling.await
        };
        let action = format!("dead-letter {subject}{}", self.named(id).await);
        self.admin
            .audited(action, work, |()| "dead-lettered".to_owned())
            .await
    }

    /// Counts the messages that [`dead_letter_all`](Self::dead_letter_all) would change.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn count_waiting(&self, filter: &Filter) -> Result<u64, AdminError> {
        check_filter(filter, "counting waiting messages", &[WAITING, &["as_of"]])?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let counting = self
            .admin
            .read_messages(|rows, _| Box::pin(rows.count_waiting(filter)));
        Ok(counting.await?.0)
    }

    /// [Dead-letters](Self::dead_letter) the matching waiting messages of one consumer, and returns their number.
    ///
    /// Use this after you have retired a handler. The filter needs `consumer`, and supports the same conditions as
    /// [`retry_now`](Self::retry_now). Messages that are running, or that arrive during the call, are not included.
    /// `progress` is called after each batch.
    ///
    /// A running consumer can take messages before their batch does, including those whose ordering key an earlier
    /// batch has released. To dead-letter all of them, [pause](crate::admin::Admin::pause) it first.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter has no consumer or is unsupported, or if a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the messages that were already dead-lettered stay so. Call it again for the rest.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let retired = Filter::new().consumer("mail").message_type("Refunded");
    /// admin.as_operator("ada").messages().dead_letter_all(&retired, |_| {}).await?;
    /// # Ok(()) }
    /// ```
    pub async fn dead_letter_all(
        &self,
        filter: &Filter,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        let operation = "dead-lettering waiting messages";
        check_filter(filter, operation, &[WAITING, &["as_of"]])?;
        let consumer = filter.selected_consumer();
        let consumer = consumer.ok_or_else(|| invalid_filter(filter, "it needs a consumer"))?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let work = async {
            let counting = self
                .admin
                .read_messages(|rows, _| Box::pin(rows.count_waiting(filter)));
            let ((total, newest), mut next, mut done) = (counting.await?, Some(0), 0);
            while let Some(after) = next {
                let writing = self.admin.write("a waiting message", move |session, _| {
                    Box::pin(async move {
                        session
                            .messages()
                            .cancel_batch(consumer, filter, after + 1..=newest)
                            .await
                    })
                });
                let (changed, last) = writing.await?;
                (next, done) = (last, done + changed);
                progress(Progress { done, total });
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            Ok(done)
        };
        let first = self.first_named(filter).await;
        let action = format!("dead-letter waiting messages ({filter}){first}");
        self.admin
            .audited(action, work, |count| format!("{count} dead-lettered"))
            .await
    }

    /// Counts the messages that [`retry_now`](Self::retry_now) would make due.
    ///
    /// The filter supports `as_of` and the conditions of [`waiting`](Self::waiting), except `after` and `limit`.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn count_delayed(&self, filter: &Filter) -> Result<u64, AdminError> {
        check_delayed(filter, "counting delayed messages")?;
        let filter = &self.admin.resolve_ids(filter).await?;
        self.admin
            .read_messages(|rows, _| Box::pin(rows.count_delayed(filter)))
            .await
    }

    /// Makes waiting messages due immediately, and returns how many were changed.
    ///
    /// The filter supports `as_of` and the conditions of [`waiting`](Self::waiting), except `after` and `limit`.
    /// `progress` is called after each batch.
    ///
    /// A message that is scheduled with `not_before` keeps waiting, unless you select it by `id`. A message never
    /// overtakes an earlier one with the same ordering key, so run or [dead-letter](Self::dead_letter) that one first.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NoConsumer`] unless the filter has `id`, `consumer` or `all_consumers`.
    ///
    /// Returns an error if the filter is unsupported or a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the messages that were already changed stay due.
    pub async fn retry_now(
        &self,
        filter: &Filter,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        check_delayed(filter, "retrying waiting messages")?;
        check_names_consumers(filter)?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let work = async {
            let (total, mut next, mut done) = (self.count_delayed(filter).await?, Some(0), 0);
            while let Some(after) = next {
                let writing = self.admin.write("a waiting message", move |session, _| {
                    Box::pin(async move { session.messages().end_delays(filter, after).await })
                });
                let (changed, last) = writing.await?;
                (next, done) = (last, done + changed as u64);
                progress(Progress { done, total });
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            Ok(done)
        };
        let first = match filter.names_row() {
            true => self.first_named(filter).await,
            false => {
                let delayed = filter.clone().waiting_state(WaitingState::Delayed);
                self.first_named(&delayed).await
            }
        };
        let action = format!("retry waiting messages now ({filter}){first}");
        self.admin
            .audited(action, work, |count| format!("{count} due now"))
            .await
    }

    /// Moves a consumer's waiting messages to another source or type. It leaves those whose ids would change.
    ///
    /// A waiting message runs only in a handler of its consumer that takes its source and type. If you move or rename
    /// that handler, its messages keep waiting, and [`Admin::status`] raises an alert. Running messages, processed
    /// messages and dead letters do not change.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::SourceNotFound`] if no inbox has run the consumer with the resulting source, or
    /// an error if a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the messages that were already moved stay moved. Call it again to move the rest.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Reassignment};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let moved = Reassignment::new("billing", "orders").to_source("invoices");
    /// admin.as_operator("ada").messages().reassign(&moved).await?;
    /// # Ok(()) }
    /// ```
    pub async fn reassign(&self, change: &Reassignment) -> Result<ReassignReport, AdminError>
    where
        R: CanChange,
    {
        let work = async {
            let has_same_ids = self.check_destination(change).await?;
            let (mut next, mut report) = (Some(0), ReassignReport::default());
            while let Some(after) = next {
                let writing = self.admin.write("a waiting message", move |session, _| {
                    Box::pin(async move {
                        session
                            .messages()
                            .reassign(change, has_same_ids, after)
                            .await
                    })
                });
                let (batch, last) = writing.await?;
                report.moved += batch.moved;
                report.left += batch.left;
                next = last;
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            let counting = self
                .admin
                .read_messages(|rows, _| Box::pin(rows.count_leased(change)));
            report.leased = counting.await?;
            Ok(report)
        };
        let action = format!("reassign {change}");
        self.admin.audited(action, work, ToString::to_string).await
    }

    /// Returns `true` if the new source identifies a message as the old one does.
    async fn check_destination(&self, change: &Reassignment) -> Result<bool, AdminError> {
        let source = change.to_source.as_ref().unwrap_or(&change.source);
        let rows = self.admin.consumer_rows().await?;
        let record = rows.iter().find(|row| row.name == change.consumer);
        let rules = record
            .and_then(|row| row.routing_entries())
            .unwrap_or_default();
        let of = |source| {
            rules
                .iter()
                .filter(move |it| it.subscription.source.as_ref() == Some(source))
        };
        if of(source).next().is_none() {
            return Err(AdminError::SourceNotFound {
                consumer: change.consumer.clone(),
                name: source.clone(),
            });
        }
        Ok(of(&change.source).all(|old| of(source).any(|new| new.identifies_like(old))))
    }

    /// Returns one page of blocked ordering keys, oldest head first.
    ///
    /// The filter supports the conditions of [`waiting`](Self::waiting), except `waiting_state` and `id`. Only the
    /// first 100,000 retries that match it are searched for retrying heads.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or a query fails.
    pub async fn blocked(&self, filter: &Filter) -> Result<Page<BlockedKey>, AdminError> {
        check_filter(
            filter,
            "listing blocked ordering keys",
            &[&[
                "consumer",
                "tenant",
                "source",
                "message_type",
                "message_ids",
                "ordering_key",
                "since",
                "until",
                "after",
                "limit",
            ]],
        )?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let keys = self
            .admin
            .read_messages(|rows, _| Box::pin(rows.blocked(filter)))
            .await?;
        Ok(Page::new(keys, filter.page_size(), |key| key.head.0))
    }

    /// [Replays](super::DeadLetters::replay) the dead letter of a blocked key's [`head`](BlockedKey::head).
    ///
    /// The key's waiting messages run after the head. If the head fails permanently again, it blocks the key again. If
    /// the result is [`ReplayOutcome::Duplicate`], the key is still blocked, and you should [`skip`](Self::skip) the
    /// head.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotBlocked`] if `head` does not block a key, [`AdminError::StillRetrying`] if it is not
    /// dead, and [`AdminError::NoDeadLetter`] if it has no open dead letter. Also returns the errors of
    /// [`DeadLetters::replay`](super::DeadLetters::replay).
    pub async fn resume(&self, head: impl Into<WaitingId>) -> Result<ReplayOutcome, AdminError>
    where
        R: CanChange,
    {
        let WaitingId(head) = head.into();
        let work = async {
            let letter = self.stopped_by(head).await?.dead_letter;
            let letter = letter.ok_or(AdminError::NoDeadLetter { head })?;
            self.admin
                .dead_letters()
                .replay_one(letter.id.0, Force::No)
                .await
        };
        let named = self.head_named(head).await;
        let action = format!("resume the ordering key blocked by message {head}{named}");
        self.admin.audited(action, work, ToString::to_string).await
    }

    /// Unblocks an ordering key without running its [`head`](BlockedKey::head).
    ///
    /// The dead letter stays open. If you replay it later, it runs out of order.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotBlocked`] if `head` does not block a key, so calling this twice never skips a second
    /// message. Also returns [`AdminError::StillRetrying`], or an error if a statement fails.
    pub async fn skip(&self, head: impl Into<WaitingId>) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let WaitingId(head) = head.into();
        let work = async {
            let (key, subject) = (
                &self.stopped_by(head).await?,
                &format!("stored message {head}"),
            );
            let skipping = self.admin.with_session(subject, |session, _| {
                Box::pin(async move {
                    self.admin.begin(session).await?;
                    if !session.messages().skip(key).await? {
                        return Err(AdminError::NotBlocked { head });
                    }
                    commit(session, subject).await
                })
            });
            skipping.await
        };
        let named = self.head_named(head).await;
        let action = format!("skip message {head}{named}, which blocks its ordering key");
        self.admin
            .audited(action, work, |()| "skipped".to_owned())
            .await
    }

    /// Returns the ordering key that the message `head` blocks.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotBlocked`] if the message blocks no key, or an error if the query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let key = admin.messages().blocked_by(7).await?;
    /// println!("a key of {} is blocked", key.consumer);
    /// # Ok(()) }
    /// ```
    pub async fn blocked_by(&self, head: impl Into<WaitingId>) -> Result<BlockedKey, AdminError> {
        let WaitingId(head) = head.into();
        let filter = Filter::new().after(head.saturating_sub(1)).limit(1);
        let found = self.blocked(&filter).await?.entries.pop();
        found
            .filter(|key| key.head.0 == head)
            .ok_or(AdminError::NotBlocked { head })
    }

    /// Names a waiting message for the audit log. The action itself reports a row that cannot be read.
    async fn named(&self, id: i64) -> String {
        let entry = self
            .waiting(&Filter::new().id(id))
            .await
            .unwrap_or_default();
        String::from_iter(entry.iter().map(|it| {
            one_message(
                Some(&it.consumer),
                it.message_id.as_deref(),
                it.tenant.as_deref(),
            )
        }))
    }

    async fn head_named(&self, head: i64) -> String {
        String::from_iter(self.blocked_by(head).await.iter().map(|it| {
            one_message(
                Some(&it.consumer),
                Some(&it.message_id),
                it.tenant.as_deref(),
            )
        }))
    }

    async fn first_named(&self, filter: &Filter) -> String {
        let first = &filter.clone().limit(MAX_NAMED + 1);
        let reading = self
            .admin
            .read_messages(|rows, _| Box::pin(rows.waiting(first)));
        let entries = reading.await.unwrap_or_default();
        some_messages(entries.iter().filter_map(|it| it.message_id.as_deref()))
    }

    async fn stopped_by(&self, head: i64) -> Result<BlockedKey, AdminError> {
        match self.blocked_by(head).await? {
            key if key.is_retrying => Err(AdminError::StillRetrying { head }),
            key => Ok(key),
        }
    }

    /// Lists the processed messages that stored mode retains, newest first.
    ///
    /// The filter supports `limit` and the same conditions as [`rerun`](Self::rerun).
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn processed(&self, filter: &Filter) -> Result<Vec<ProcessedEntry>, AdminError> {
        check_filter(
            filter,
            "listing processed messages",
            &[PROCESSED, &["limit"]],
        )?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let scan = Scan::new(filter);
        self.admin
            .read_messages(|rows, _| Box::pin(rows.latest(&scan, filter.page_size())))
            .await
    }

    /// Counts the messages that a new [`rerun`](Self::rerun) would queue.
    ///
    /// A message that is stored for several consumers counts once for each.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn count_processed(&self, filter: &Filter) -> Result<u64, AdminError> {
        check_filter(filter, "counting processed messages", &[PROCESSED])?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let mut scan = Scan::new(filter);
        self.admin
            .read_messages(|rows, _| Box::pin(rows.measure(&mut scan)))
            .await
    }
}

/// Rejects a filter for a retry that could never match.
fn check_delayed(filter: &Filter, operation: &'static str) -> Result<(), AdminError> {
    check_filter(filter, operation, &[WAITING, &["as_of"]])?;
    match filter.waiting_state {
        Some(state) if state != WaitingState::Delayed && !filter.names_row() => {
            Err(invalid_filter(
                filter,
                "only delayed messages are retried in bulk; remove the state",
            ))
        }
        _ => Ok(()),
    }
}
