//! Queues processed messages again, in batches. Each batch advances the position in the replay's audit entry.

use std::fmt;

use super::{Messages, STORED};
use crate::admin::transaction::{BATCH_PAUSE, commit};
use crate::admin::validate::{
    MAX_NAME_BYTES, check_filter, check_name, check_names_consumers, check_text,
};
use crate::admin::{AdminError, Filter, Progress};
use crate::db::{FailureText, InboxDatabase, ReplayRecord, ReplayRequest, RowKey, Scan, Session};

/// The number of messages queued per transaction.
const BATCH_SIZE: usize = 500;

/// The result of [`Messages::replay`]. The `Display` output is a one-line summary.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::ReplayReport;
/// # fn example(report: ReplayReport) {
/// println!("replay {} queued {} messages", report.record.id, report.queued);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayReport {
    /// The number of messages that this call queued. Zero if the replay had already finished.
    pub queued: u64,
    /// The totals of all calls with this replay id.
    pub record: ReplayRecord,
}

impl<Db: InboxDatabase> Messages<Db> {
    /// Queues processed stored messages again, so that their handler runs **a second time**.
    ///
    /// Returns when all of them are queued. The filter supports `consumer`,
    /// `tenant`, `message_type`, `message_ids`, `since`, `until` and `as_of`. `progress` is called after each batch.
    ///
    /// Each message is queued only once per replay id, so it is safe to repeat the call. Messages that were processed
    /// after the first call began are not included.
    ///
    /// Each of these *reruns* has its own transaction, even with a batch handler. If it fails or is canceled, it becomes
    /// a dead letter without running the dead-letter hook, and the message stays processed. Replay that dead letter to
    /// continue the rerun, or discard it so that a later replay includes the message again.
    ///
    /// - **The first run is not undone.** The handler must overwrite or correct its earlier writes. For example, a
    ///   handler that adds to a balance adds the amount again.
    /// - **The [`IdempotencyKey`](crate::extract::IdempotencyKey) stays the same.** An external service ignores the
    ///   repeated call only if it still remembers the key. To repeat a call deliberately, rename its step.
    /// - **Published messages get new ids,** so the next service processes them too. Ids that the handler sets itself
    ///   stay the same.
    /// - **Newer messages may already have run,** so a handler that overwrites data should compare versions. Within an
    ///   ordering key, replayed messages run in their original order, ahead of the messages that are still waiting.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NoConsumer`] unless the filter has `consumer` or `all_consumers`.
    ///
    /// Returns [`AdminError::ReplayIdUsed`] if the replay id was used with a different filter, or an error if an
    /// argument is invalid or a statement fails.
    ///
    /// # Cancel safety
    ///
    /// The replay records its position with each batch. After a cancellation, an error or a crash, call it again to
    /// queue the remaining messages. Use the same id and the same filter, including the exact times.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::AdminError;
    /// # use inbox_runtime::{Inbox, InboxDatabase};
    /// # use std::time::SystemTime;
    /// # async fn example<Db: InboxDatabase>(inbox: Inbox<Db>, deployed_at: SystemTime) -> Result<(), AdminError> {
    /// use inbox_runtime::admin::{Filter, ReplayRequest};
    ///
    /// let filter = Filter::new().consumer("billing").since(deployed_at);
    /// let request = ReplayRequest::new("ticket-4711", "ada", "the VAT was wrong");
    /// inbox.admin().messages().replay(&filter, request, |progress| println!("{progress}")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn replay(
        &self,
        filter: &Filter,
        request: ReplayRequest<'_>,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<ReplayReport, AdminError> {
        check_filter(filter, "replaying processed messages", &[STORED])?;
        check_names_consumers(filter)?;
        let filter = &self.admin.resolve_ids(filter).await?;
        check_text("replay id", request.id, MAX_NAME_BYTES)?;
        check_name(request.by)?;
        check_text(
            "reason for a replay",
            request.reason,
            FailureText::MAX_BYTES,
        )?;
        let reading = self
            .admin
            .read_messages(|rows, _| Box::pin(rows.replay_record(request.id)));
        let Some(record) = reading.await? else {
            // The first batch creates the replay's record, which is its audit entry.
            return self.queue_all(filter, request, None, &mut progress).await;
        };
        check_same_filter(&record, filter)?;
        let work = self.queue_all(filter, request, Some(record), &mut progress);
        let action = format!("continue replay {:?}", request.id);
        self.admin
            .audited(request.by, action, work, ToString::to_string)
            .await
    }

    async fn queue_all(
        &self,
        filter: &Filter,
        request: ReplayRequest<'_>,
        mut record: Option<ReplayRecord>,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<ReplayReport, AdminError> {
        let (admin, subject) = (&self.admin, &format!("replay {:?}", request.id));
        let (mut scan, mut total) = (Scan::new(filter), 0);
        if let Some(record) = &record {
            scan.continue_replay(record);
            total = record.messages;
        }
        total += admin
            .read_messages(|rows, _| Box::pin(rows.measure(&mut scan)))
            .await?;

        let (mut queued, mut outdated) = (0, None);
        loop {
            if let Some(record) = record.take_if(|record| record.finished_at.is_some()) {
                let ReplayRequest { id, by, reason } = request;
                tracing::info!(replay = id, by, reason, queued, "a replay has finished");
                return Ok(ReplayReport { queued, record });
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
            let Some(report) = queueing.await? else {
                if outdated.as_ref() == Some(&batch) {
                    return Err(AdminError::busy(subject, None));
                }
                outdated = Some(batch);
                continue;
            };
            queued += report.queued;
            scan.continue_replay(&report.record);
            let done = record.insert(report.record).messages;
            if !batch.is_empty() {
                progress(Progress { done, total });
            }
            if batch.len() == BATCH_SIZE {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
        }
    }

    /// Queues the next batch after the position in `seen`. An empty batch finishes the replay.
    ///
    /// Returns `None` if the purge or another replay took one of the rows. The caller must then read the batch again.
    async fn queue_batch(
        &self,
        session: &mut Session<Db>,
        subject: &str,
        filter: &Filter,
        request: ReplayRequest<'_>,
        seen: Option<&ReplayRecord>,
        batch: &[RowKey],
    ) -> Result<Option<ReplayReport>, AdminError> {
        self.admin.begin(session).await?;
        let record = session.messages().lock_replay(request, filter).await?;
        check_same_filter(&record, filter)?;
        let is_overtaken = record.messages != seen.map_or(0, |seen| seen.messages);
        if is_overtaken || record.finished_at.is_some() {
            return Ok(Some(ReplayReport { queued: 0, record }));
        }
        if !session.messages().requeue_done(batch, request.id).await? {
            return Ok(None);
        }
        let record = session.messages().advance_replay(&record, batch).await?;
        commit(session, subject).await?;
        let queued = batch.len() as u64;
        Ok(Some(ReplayReport { queued, record }))
    }
}

fn check_same_filter(record: &ReplayRecord, filter: &Filter) -> Result<(), AdminError> {
    if record.filter == filter.replay_key() {
        return Ok(());
    }
    let record = Box::new(record.clone());
    Err(AdminError::ReplayIdUsed { record })
}

impl fmt::Display for ReplayReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (id, queued) = (&self.record.id, self.queued);
        let plural = if queued == 1 { "" } else { "s" };
        write!(f, "replay {id:?} queued {queued} message{plural}")?;
        match self.record.messages.saturating_sub(queued) {
            0 => Ok(()),
            before => write!(f, " (earlier calls queued {before})"),
        }
    }
}
