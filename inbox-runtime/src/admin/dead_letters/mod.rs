//! The public methods for dead letters. Their transactions are in `change.rs`.

mod advice;
mod bulk;
mod cases;
mod change;
mod facts;
mod handle;
mod policy;

use super::audit::{MAX_NAMED, one_message, some_messages};
use super::validate::{check_filter, check_names_consumers};
use super::{Admin, AdminError, BulkReport, CanChange, Filter, Page, Progress, Role};
use crate::db::{
    DeadLetterCause, DeadLetterDetails, DeadLetterEntry, DeadLetterId, DeadLetterRows,
    InboxDatabase,
};
use bulk::Change;
pub use cases::ReplayCase;
use change::Record;
pub use handle::{DeadLetters, ReplayCheck, ReplayOutcome};
pub(super) use policy::Force;

/// The filter conditions that select dead letters.
const CONDITIONS: &[&str] = &[
    "consumer",
    "tenant",
    "source",
    "reason",
    "cause",
    "message_type",
    "message_ids",
    "state",
    "since",
    "until",
    "as_of",
];

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns a handle that lists, replays and discards dead letters.
    #[must_use]
    pub fn dead_letters(&self) -> DeadLetters<Db, R> {
        DeadLetters {
            admin: self.clone(),
        }
    }
}

impl<Db: InboxDatabase, R: Role> DeadLetters<Db, R> {
    /// Returns one page of dead letters without their payloads, newest first.
    ///
    /// The filter also supports `oldest_first`, `after` and `limit`.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn list(&self, filter: &Filter) -> Result<Page<DeadLetterEntry>, AdminError> {
        check_filter(
            filter,
            "listing dead letters",
            &[CONDITIONS, &["oldest_first", "after", "limit"]],
        )?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let reading = self.admin.read(|conn, statements| {
            Box::pin(DeadLetterRows::<Db>::new(conn, statements).list(filter))
        });
        Ok(Page::new(reading.await?, filter.page_size(), |entry| {
            entry.id.0
        }))
    }

    /// Counts the matching dead letters.
    ///
    /// If the filter has a `limit`, counting stops at that number, which keeps the query fast on a large table.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    pub async fn count(&self, filter: &Filter) -> Result<u64, AdminError> {
        check_filter(filter, "counting dead letters", &[CONDITIONS, &["limit"]])?;
        let filter = &self.admin.resolve_ids(filter).await?;
        self.admin
            .read(|conn, statements| {
                Box::pin(DeadLetterRows::<Db>::new(conn, statements).count(filter))
            })
            .await
    }

    /// Groups the matching dead letters by consumer, reason and error pattern, and returns the largest groups first.
    ///
    /// The filter also supports `limit`, which is the number of groups. The query reads every matching dead letter.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// for cause in admin.dead_letters().causes(&Filter::new()).await? {
    ///     println!("{} times: {}", cause.count, cause.pattern);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn causes(&self, filter: &Filter) -> Result<Vec<DeadLetterCause>, AdminError> {
        check_filter(filter, "grouping dead letters", &[CONDITIONS, &["limit"]])?;
        let filter = &self.admin.resolve_ids(filter).await?;
        self.admin
            .read(|conn, statements| {
                Box::pin(DeadLetterRows::<Db>::new(conn, statements).causes(filter))
            })
            .await
    }

    /// Returns the text of the cause that a filter selects, or `None` if it selects no known cause.
    ///
    /// The text can quote a message, so escape it for display, and do not keep it where [`Admin::erase`] cannot reach.
    ///
    /// # Errors
    ///
    /// Returns an error if the query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>, filter: Filter) -> Result<(), AdminError> {
    /// if let Some(text) = admin.dead_letters().cause_text(&filter).await? {
    ///     println!("replaying the dead letters that failed with {text:?}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn cause_text(&self, filter: &Filter) -> Result<Option<String>, AdminError> {
        let Some(id) = &filter.cause else {
            return Ok(None);
        };
        self.admin
            .read(|conn, statements| {
                Box::pin(DeadLetterRows::<Db>::new(conn, statements).pattern(id))
            })
            .await
    }

    /// Returns a dead letter with its payload, headers and properties, byte for byte.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::DeadLetterNotFound`], or an error if the query fails.
    pub async fn get(&self, id: impl Into<DeadLetterId>) -> Result<DeadLetterDetails, AdminError> {
        let DeadLetterId(id) = id.into();
        let reading = self.admin.read(|conn, statements| {
            Box::pin(DeadLetterRows::<Db>::new(conn, statements).read(id))
        });
        reading.await?.ok_or(AdminError::DeadLetterNotFound { id })
    }

    /// Returns a dead letter without its message, even if it was discarded.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::DeadLetterNotFound`], or an error if the query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let entry = admin.dead_letters().entry(7).await?;
    /// println!("{:?}: {}", entry.consumer, entry.reason);
    /// # Ok(()) }
    /// ```
    pub async fn entry(&self, id: impl Into<DeadLetterId>) -> Result<DeadLetterEntry, AdminError> {
        let DeadLetterId(id) = id.into();
        let reading = self.admin.read(|conn, statements| {
            Box::pin(DeadLetterRows::<Db>::new(conn, statements).find(id))
        });
        reading.await?.ok_or(AdminError::DeadLetterNotFound { id })
    }

    /// Checks what a [replay](Self::replay) of this dead letter would do now, without changing anything.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let entry = admin.dead_letters().entry(7).await?;
    /// if let Some(obstacle) = admin.dead_letters().check_replay(&entry).await?.obstacle {
    ///     println!("{obstacle}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn check_replay(&self, entry: &DeadLetterEntry) -> Result<ReplayCheck, AdminError> {
        let reading = self
            .admin
            .read(|conn, statements| Box::pin(facts::gather::<Db>(conn, statements, entry, false)));
        let (facts, records) = (reading.await?, self.admin.consumer_rows().await?);
        let consumer = entry.consumer.as_deref().unwrap_or_default();
        let is_local = records
            .iter()
            .any(|it| it.is_local_source(consumer, &entry.source));
        Ok(advice::check(entry, &facts, is_local))
    }

    /// Queues a dead letter's message for another run, with its attempt count reset.
    ///
    /// The message waits in the database until a running inbox picks it up. The dead letter is closed, and reopens if
    /// the message fails permanently again. Nothing changes while [a copy waits](ReplayOutcome::AlreadyQueued), or if
    /// the message was processed, except that a [rerun](DeadLetterEntry::rerun) that has not taken effect continues.
    ///
    /// If the dead letter has no consumer or no valid id, the inbox routes the message or reads its id again. In stored
    /// mode, the message runs before the other waiting messages with the same ordering key.
    ///
    /// This never repeats anything that was applied or begun under the message's recorded id and consumer.
    ///
    /// `id` is the dead letter's id, not the message id.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NeedsForce`] if the replay could apply the message twice:
    ///
    /// - The reason is `handler_committed` or `escaped_writes`.
    /// - The dead letter was already replayed, or a stored copy was processed, and no claim is found.
    /// - The id is read again, so the purge could not keep the claim of a processed copy, and claims may have expired
    ///   since it failed.
    /// - The message is [late](super::DeadLetterReason::Late).
    ///
    /// Returns [`AdminError::IdTaken`] for a `collision`, a `blocked` dead letter, and any other whose id belongs to
    /// another message. [`check_replay`](Self::check_replay) lists the ways to resolve it.
    ///
    /// Returns [`AdminError::Conflict`] if a later open dead letter has the same consumer and message id. Also returns
    /// an error if the dead letter does not exist or a statement fails.
    pub async fn replay(&self, id: impl Into<DeadLetterId>) -> Result<ReplayOutcome, AdminError>
    where
        R: CanChange,
    {
        let DeadLetterId(id) = id.into();
        let action = format!("replay dead letter {id}{}", self.named(id).await);
        let work = self.replay_one(id, Force::No);
        self.admin.audited(action, work, ToString::to_string).await
    }

    /// [Replays](Self::replay) a dead letter, and runs the handler even if the id was processed.
    ///
    /// **This gives up the exactly-once guarantee for this message**, so check your data first:
    ///
    /// - If the reason is `handler_committed`, the writes that the handler committed are applied again.
    /// - If the reason is `collision`, both messages are processed under the same id, so a retry is applied again.
    ///   They also share their idempotency keys and the results of their steps.
    /// - If an earlier replay or a copy was processed, the message is applied again.
    ///
    /// In these cases the replay is a *rerun*. The messages that it publishes get new ids, so the next service processes
    /// them too. If it fails, the message stays processed, and the dead-letter hook does not run.
    ///
    /// If the reason is `late` or `invalid_created_at`, this is no rerun, and outgoing ids stay the same. The handler
    /// runs unless a claim is found, but the claim of an earlier copy may have been purged or be in a partition.
    ///
    /// `id` is the dead letter's id, not the message id.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::IdTaken`] while another message with its id is waiting, and [`AdminError::Conflict`] while
    /// another dead letter blocks it. Also returns an error if the dead letter does not exist or a statement fails.
    pub async fn force_replay(
        &self,
        id: impl Into<DeadLetterId>,
    ) -> Result<ReplayOutcome, AdminError>
    where
        R: CanChange,
    {
        let DeadLetterId(id) = id.into();
        let action = format!("force-replay dead letter {id}{}", self.named(id).await);
        let work = self.replay_one(id, Force::ByNumber);
        self.admin.audited(action, work, ToString::to_string).await
    }

    /// Closes a dead letter without running its message, and deletes the payload, the headers and the attempt count.
    ///
    /// A record with the payload's hash stays for [`Retention::processed`](crate::config::Retention::processed), and
    /// holds back copies as the open dead letter did. An equal copy is acknowledged and counted as a duplicate. One
    /// with another type or payload becomes a `blocked` dead letter. To let a producer send the message again, use
    /// [`forget`](Self::forget).
    ///
    /// If the message was blocking an ordering key, the key is unblocked.
    ///
    /// `id` is the dead letter's id, not the message id.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ReplayQueued`] while a replay of the dead letter waits or runs, and
    /// [`AdminError::Changed`] if it is replayed or its message fails again during the call. Also returns an error if
    /// the dead letter does not exist or a statement fails.
    pub async fn discard(&self, id: impl Into<DeadLetterId>) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let DeadLetterId(id) = id.into();
        self.discard_audited(id, Record::Keep).await
    }

    /// [Discards](Self::discard) a dead letter without keeping a record, or deletes the record of an earlier discard.
    ///
    /// **A later copy of the message is treated as new**, unless it has a claim or another open dead letter. If it fails,
    /// the dead-letter hook runs again. [`Admin::find`] returns the ids of discarded dead letters.
    ///
    /// # Errors
    ///
    /// Returns the same errors as `discard`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").dead_letters().forget(7).await?;
    /// # Ok(()) }
    /// ```
    pub async fn forget(&self, id: impl Into<DeadLetterId>) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let DeadLetterId(id) = id.into();
        self.discard_audited(id, Record::Forget).await
    }

    async fn discard_audited(&self, id: i64, record: Record) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        // Read first: on SQLite, the audit entry waits for any transaction that is reopening this dead letter.
        let seen = self.entry(id).await.ok();
        let message = String::from_iter(seen.iter().map(message_of));
        let action = format!("{} dead letter {id}{message}", record.verb());
        let work = self.discard_one(id, seen.as_ref(), record);
        self.admin
            .audited(action, work, |()| "deleted".to_owned())
            .await
    }

    /// [Replays](Self::replay) all matching dead letters, each consumer's oldest first.
    ///
    /// Each dead letter gets the checks of `replay`, and `progress` is called for each. Up to 100 share a transaction
    /// on one connection, and pauses leave a third of the time to deliveries. Dead letters that are created during the
    /// call are not included, and [late](super::DeadLetterReason::Late) ones are skipped.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NoConsumer`] unless the filter has `consumer` or `all_consumers`.
    ///
    /// Returns an error if the filter is unsupported or the database fails. An error that concerns only one dead
    /// letter, such as [`AdminError::NeedsForce`], is added to [`BulkReport::errors`], and the remaining ones are still
    /// replayed.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the dead letters that were already replayed stay queued. Call it again to replay the
    /// rest.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let billing = Filter::new().consumer("billing");
    /// let operator = admin.as_operator("ada");
    /// let report = operator.dead_letters().replay_all(&billing, |progress| println!("{progress}")).await?;
    /// println!("{report}"); // 12 changed, 0 skipped, 0 failed
    /// # Ok(()) }
    /// ```
    pub async fn replay_all(
        &self,
        filter: &Filter,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<BulkReport, AdminError>
    where
        R: CanChange,
    {
        self.replay_matching(filter, &mut progress, Force::No).await
    }

    /// Like [`replay_all`](Self::replay_all), but accepts that claims may have expired for messages whose id is read
    /// again.
    ///
    /// Such a message is still a duplicate if it has a claim. **If a copy was processed and its claim has expired, the
    /// message is applied twice.** This never starts a rerun. A dead letter that needs one is reported as
    /// [`AdminError::NeedsForce`], and can only be [forced](Self::force_replay) by its id.
    ///
    /// If the filter has a `reason` or a `cause`, this also reads the id again for a dead letter whose id belongs to
    /// another message, such as a `collision`. This is one step of [repairing a wrong id](crate::guide::repairing_ids).
    /// **Without the others, a producer's retry of an applied event runs a second time, with its external calls.** These
    /// messages keep no order. If the id is still taken, the dead letter reopens, but with `retries_vary` the message
    /// is dropped. One that may have begun a [step](crate::Steps) keeps its id, and is reported as
    /// [`AdminError::IdTaken`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as `replay_all`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>, checked: Filter) -> Result<(), AdminError> {
    /// admin.as_operator("ada").dead_letters().force_replay_all(&checked, |_| {}).await?;
    /// # Ok(()) }
    /// ```
    pub async fn force_replay_all(
        &self,
        filter: &Filter,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<BulkReport, AdminError>
    where
        R: CanChange,
    {
        let force = match filter.names_cause() {
            true => Force::ByCause,
            false => Force::Bulk,
        };
        self.replay_matching(filter, &mut progress, force).await
    }

    async fn replay_matching(
        &self,
        filter: &Filter,
        progress: &mut (dyn FnMut(Progress) + Send),
        force: Force,
    ) -> Result<BulkReport, AdminError>
    where
        R: CanChange,
    {
        check_filter(filter, "replaying dead letters", &[CONDITIONS])?;
        check_names_consumers(filter)?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let first = self.first_named(filter).await;
        let action = match force {
            Force::No => format!("replay dead letters ({filter}){first}"),
            _ => format!("force-replay dead letters ({filter}){first}"),
        };
        let work = self.change_all(filter, Change::Replay(force), progress);
        self.admin
            .audited(action, work, BulkReport::with_reasons)
            .await
    }

    /// [Discards](Self::discard) all matching dead letters, each consumer's oldest first.
    ///
    /// This proceeds like [`replay_all`](Self::replay_all). If a dead letter is replayed or its message fails again
    /// during the call, the dead letter is kept and reported as [`AdminError::Changed`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`replay_all`](Self::replay_all).
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the dead letters that were already discarded stay discarded.
    pub async fn discard_all(
        &self,
        filter: &Filter,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<BulkReport, AdminError>
    where
        R: CanChange,
    {
        self.discard_matching(filter, &mut progress, Record::Keep)
            .await
    }

    /// [Forgets](Self::forget) all matching dead letters, in the same way as [`discard_all`](Self::discard_all).
    ///
    /// # Errors
    ///
    /// Returns the same errors as `discard_all`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, DeadLetterState, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let discarded = Filter::new().consumer("billing").state(DeadLetterState::Discarded);
    /// admin.as_operator("ada").dead_letters().forget_all(&discarded, |_| {}).await?;
    /// # Ok(()) }
    /// ```
    pub async fn forget_all(
        &self,
        filter: &Filter,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<BulkReport, AdminError>
    where
        R: CanChange,
    {
        self.discard_matching(filter, &mut progress, Record::Forget)
            .await
    }

    async fn discard_matching(
        &self,
        filter: &Filter,
        progress: &mut (dyn FnMut(Progress) + Send),
        record: Record,
    ) -> Result<BulkReport, AdminError>
    where
        R: CanChange,
    {
        check_filter(filter, "discarding dead letters", &[CONDITIONS])?;
        check_names_consumers(filter)?;
        let filter = &self.admin.resolve_ids(filter).await?;
        let first = self.first_named(filter).await;
        let action = format!("{} dead letters ({filter}){first}", record.verb());
        let work = self.change_all(filter, Change::Discard(record), progress);
        self.admin
            .audited(action, work, BulkReport::with_reasons)
            .await
    }

    /// Names a dead letter's message for the audit log. The action itself reports a row that cannot be read.
    async fn named(&self, id: i64) -> String {
        String::from_iter(self.entry(id).await.iter().map(message_of))
    }

    async fn first_named(&self, filter: &Filter) -> String {
        let first = filter.clone().oldest_first().limit(MAX_NAMED + 1);
        let page = self.list(&first).await;
        let entries = page.iter().flat_map(|it| &it.entries);
        some_messages(entries.filter_map(|it| it.message_id.as_deref()))
    }
}

fn message_of(entry: &DeadLetterEntry) -> String {
    one_message(
        entry.consumer.as_deref(),
        entry.message_id.as_deref(),
        entry.tenant.as_deref(),
    )
}
