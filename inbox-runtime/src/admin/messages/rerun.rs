//! Queues processed messages again, in batches. Each batch advances the position in the rerun's audit entry.

use std::fmt;

use super::reach::Unreachable;
use super::{Messages, PROCESSED};
use crate::admin::transaction::{BATCH_PAUSE, commit};
use crate::admin::validate::{
    MAX_NAME_BYTES, check_filter, check_name, check_names_consumers, check_text,
};
use crate::admin::{AdminError, CanChange, Filter, Progress, Role};
use crate::db::{FailureText, InboxDatabase, RerunRecord, RerunRequest, RowKey, Scan, Session};
use crate::wording::quoted;

/// The number of messages queued per transaction.
const BATCH_SIZE: usize = 500;

/// The result of [`Messages::rerun`]. The `Display` output is a one-line summary.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::RerunReport;
/// # fn example(report: RerunReport) {
/// println!("rerun {} queued {} messages", report.record.id, report.queued);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RerunReport {
    /// The number of messages that this call queued. Zero if the rerun had already finished.
    pub queued: u64,
    /// The totals of all calls with this rerun id.
    pub record: RerunRecord,
    /// The matching messages that are no longer retained. If there are any, the rerun is incomplete.
    pub unreachable: Option<Unreachable>,
}

impl<Db: InboxDatabase, R: Role> Messages<Db, R> {
    /// Queues processed messages again, so that their handler runs **a second time**.
    ///
    /// Only stored mode retains processed messages. Returns when all of them are queued, and calls `progress` after
    /// each batch. The report says whether the purge has left any [unreachable](Self::unreachable). The filter supports
    /// `consumer`, `tenant`, `message_type`, `message_ids`, `since`, `until` and `as_of`.
    ///
    /// Each message is queued only once per rerun id, so it is safe to repeat the call. Messages that were processed
    /// after the first call began are not included.
    ///
    /// Each message has its own transaction, even with a batch handler. If it fails or is canceled, it becomes
    /// a dead letter without running the dead-letter hook, and the message stays processed. Replay that dead letter to
    /// continue the rerun, or discard it so that a later rerun includes the message again.
    ///
    /// - **The first run is not undone.** The handler must overwrite or correct its earlier writes. For example, a
    ///   handler that adds to a balance adds the amount again.
    /// - **The [`IdempotencyKey`](crate::extract::IdempotencyKey) stays the same.** An external service ignores the
    ///   repeated call only if it still remembers the key. To repeat a call deliberately, rename its step.
    /// - **Published messages get new ids,** so the next service processes them too. Ids that the handler sets itself
    ///   stay the same.
    /// - **Newer messages may already have run,** so a handler that overwrites data should compare versions. Within an
    ///   ordering key, the messages run in their original order, ahead of the messages that are still waiting.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NoConsumer`] unless the filter has `consumer` or `all_consumers`.
    ///
    /// Returns [`AdminError::RerunIdUsed`] if the rerun id was used with a different filter, or an error if an
    /// argument is invalid or a statement fails.
    ///
    /// # Cancel safety
    ///
    /// The rerun records its position with each batch. After a cancellation, an error or a crash, call it again to
    /// queue the remaining messages. Use the same id and the same filter, including the exact times.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::AdminError;
    /// # use inbox_runtime::{Inbox, InboxDatabase};
    /// # use std::time::SystemTime;
    /// # async fn example<Db: InboxDatabase>(inbox: Inbox<Db>, deployed_at: SystemTime) -> Result<(), AdminError> {
    /// use inbox_runtime::admin::{Filter, RerunRequest};
    ///
    /// let filter = Filter::new().consumer("billing").since(deployed_at);
    /// let request = RerunRequest::new("ticket-4711", "the VAT was wrong");
    /// let operator = inbox.admin().as_operator("ada");
    /// operator.messages().rerun(&filter, request, |progress| println!("{progress}")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn rerun(
        &self,
        filter: &Filter,
        request: RerunRequest<'_>,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<RerunReport, AdminError>
    where
        R: CanChange,
    {
        check_filter(filter, "rerunning processed messages", &[PROCESSED])?;
        check_names_consumers(filter)?;
        let filter = &self.admin.resolve_ids(filter).await?;
        check_text("rerun id", request.id, MAX_NAME_BYTES)?;
        check_name(self.admin.role.name())?;
        check_text("reason for a rerun", request.reason, FailureText::MAX_BYTES)?;
        let reading = self
            .admin
            .read_messages(|rows, _| Box::pin(rows.rerun_record(request.id)));
        let Some(record) = reading.await? else {
            // The first batch creates the rerun's record, which is its audit entry.
            return self.queue_all(filter, request, None, &mut progress).await;
        };
        check_same_filter(&record, filter)?;
        let work = self.queue_all(filter, request, Some(record), &mut progress);
        let action = format!("continue rerun {}", quoted(request.id));
        self.admin.audited(action, work, ToString::to_string).await
    }
}

impl<Db: InboxDatabase, R: CanChange> Messages<Db, R> {
    async fn queue_all(
        &self,
        filter: &Filter,
        request: RerunRequest<'_>,
        mut record: Option<RerunRecord>,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<RerunReport, AdminError> {
        let (admin, subject) = (&self.admin, &format!("rerun {}", quoted(request.id)));
        let (mut scan, mut total) = (Scan::new(filter), 0);
        if let Some(record) = &record {
            scan.continue_rerun(record);
            total = record.messages;
        }
        total += admin
            .read_messages(|rows, _| Box::pin(rows.measure(&mut scan)))
            .await?;

        let unreachable = self.unreachable(filter).await?;
        let (mut queued, mut outdated) = (0, None);
        loop {
            if let Some(record) = record.take_if(|record| record.finished_at.is_some()) {
                let RerunRequest { id, reason } = request;
                let by = admin.role.name();
                tracing::info!(rerun = id, by, reason, queued, "a rerun has finished");
                return Ok(RerunReport {
                    queued,
                    record,
                    unreachable,
                });
            }
            // Read before the transaction, so that no lock is held during the search.
            let batch = admin
                .read_messages(|rows, _| Box::pin(rows.next_rows(&scan, BATCH_SIZE)))
                .await?;
            let queueing = admin.with_session(subject, |session, _| {
                Box::pin(self.queue_batch(
                    session,
                    subject,
                    filter,
                    request,
                    record.as_ref(),
                    &batch,
                ))
            });
            let Some((count, latest)) = queueing.await? else {
                if outdated.as_ref() == Some(&batch) {
                    return Err(AdminError::busy(subject, None));
                }
                outdated = Some(batch);
                continue;
            };
            queued += count;
            scan.continue_rerun(&latest);
            let done = record.insert(latest).messages;
            if !batch.is_empty() {
                progress(Progress { done, total });
            }
            if batch.len() == BATCH_SIZE {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
        }
    }

    /// Queues the next batch after the position in `seen`. An empty batch finishes the rerun. Returns the
    /// number of queued messages, and the new record.
    ///
    /// Returns `None` if the purge or another rerun took one of the rows. The caller must then read the batch again.
    async fn queue_batch(
        &self,
        session: &mut Session<Db>,
        subject: &str,
        filter: &Filter,
        request: RerunRequest<'_>,
        seen: Option<&RerunRecord>,
        batch: &[RowKey],
    ) -> Result<Option<(u64, RerunRecord)>, AdminError> {
        self.admin.begin(session).await?;
        let by = self.admin.role.name();
        let record = session.messages().lock_rerun(request, by, filter).await?;
        let record = record.ok_or_else(|| AdminError::InvalidText {
            what: "rerun id",
            text: request.id.to_owned(),
            problem: "it is taken by another action in the audit log; choose a new id".to_owned(),
        })?;
        check_same_filter(&record, filter)?;
        let is_overtaken = record.messages != seen.map_or(0, |seen| seen.messages);
        if is_overtaken || record.finished_at.is_some() {
            return Ok(Some((0, record)));
        }
        if !session.messages().requeue_done(batch, request.id).await? {
            return Ok(None);
        }
        let record = session.messages().advance_rerun(&record, batch).await?;
        commit(session, subject).await?;
        Ok(Some((batch.len() as u64, record)))
    }
}

fn check_same_filter(record: &RerunRecord, filter: &Filter) -> Result<(), AdminError> {
    if record.filter == filter.rerun_key() {
        return Ok(());
    }
    let record = Box::new(record.clone());
    Err(AdminError::RerunIdUsed { record })
}

impl fmt::Display for RerunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (id, queued) = (&self.record.id, self.queued);
        let plural = if queued == 1 { "" } else { "s" };
        write!(f, "rerun {} queued {queued} message{plural}", quoted(id))?;
        match self.record.messages.saturating_sub(queued) {
            0 if queued == 0 => f.write_str(
                "; only handlers with `mode = \"stored\"` retain their processed messages, and none of those matches",
            ),
            0 => Ok(()),
            before => write!(f, " (earlier calls queued {before})"),
        }?;
        self.unreachable
            .map_or(Ok(()), |missing| write!(f, "; {missing}"))
    }
}
