//! Queues messages that are done once more, in batches that each move the replay's record forward.

use std::fmt;
use std::time::{Duration, SystemTime};

use super::progress::Progress;
use super::store::StoredMessages;
use crate::admin::access::{LONGEST_NAME, check_name, check_text, commit};
use crate::admin::error::{OperatorError, Subject};
use crate::db::{
    Ended, FailureText, InboxDatabase, ReplayRecord, ReplayRequest, RowKey, Scan, Selection,
    Session,
};

/// How many messages one transaction queues.
const BATCH_SIZE: usize = 500;

/// The pause after a full batch, in which SQLite's workers can get at the file.
const PAUSE: Duration = Duration::from_millis(20);

/// What a replay would do. Displays as "300 messages would be replayed".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DryRun {
    /// How many selected messages are done. A message counts once for each consumer.
    pub messages: u64,
}

/// What a replay did. Displays as one sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replayed {
    /// How many messages this call queued: none if the replay had finished before.
    pub queued: u64,
    /// The record of all calls under the replay's id.
    pub record: ReplayRecord,
}

impl<Db: InboxDatabase> StoredMessages<Db> {
    /// Counts the messages that a new [`replay`](Self::replay) would queue now, and changes nothing.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn dry_run(&self, selection: &Selection) -> Result<DryRun, OperatorError> {
        let messages = self
            .access()
            .measure(&mut Scan::new(selection, Ended::Done))
            .await?;
        Ok(DryRun { messages })
    }

    /// Withdraws the claims of the selected messages that are done and queues them, so that a running inbox calls their
    /// handler **a second time**: see [what that means](crate::stored#replay). Returns when all are queued.
    ///
    /// Under one id each message is queued once, however often and from however many places this is called. Messages
    /// that were not done when the first call began are left out. A transaction takes 500 messages, and `progress` is
    /// called after each.
    ///
    /// # Errors
    ///
    /// [`OperatorError::ReplayIdUsed`], [`OperatorError::InvalidText`], or a database error. After an error, a crash or a
    /// dropped future, what was queued stays queued, and a call with the same id and selection does the rest.
    pub async fn replay(
        &self,
        selection: &Selection,
        request: ReplayRequest<'_>,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<Replayed, OperatorError> {
        self.replay_done_by(selection, None, request, progress)
            .await
    }

    /// Leaves out what was done after `time`: while somebody was asked, for instance.
    pub(crate) async fn replay_done_by(
        &self,
        selection: &Selection,
        time: Option<SystemTime>,
        request: ReplayRequest<'_>,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<Replayed, OperatorError> {
        check_text("what the replay is called", request.id, LONGEST_NAME)?;
        check_name(request.by)?;
        check_text("why it is done", request.why, FailureText::MAX_BYTES)?;
        let (access, subject) = (self.access(), Subject::Replay(request.id));

        let mut record = self.replay_record(request.id).await?;
        let mut scan = Scan::new(selection, Ended::Done);
        if let Some(time) = time {
            scan.end_by(time);
        }
        let mut total = 0;
        if let Some(record) = &record {
            check_selection(record, selection)?;
            scan.continue_replay(record);
            total = record.messages;
        }
        total += access.measure(&mut scan).await?;

        let (mut queued, mut outdated) = (0, None);
        loop {
            if let Some(record) = record.take_if(|record| record.finished_at.is_some()) {
                tracing::info!(
                    replay = request.id,
                    by = request.by,
                    why = request.why,
                    queued,
                    "a replay has finished"
                );
                return Ok(Replayed { queued, record });
            }
            // Read before the transaction, so that no lock is held during the search.
            let batch = access.next_rows(&scan, BATCH_SIZE).await?;
            let step = access.change(subject, |session, _| {
                Box::pin(self.try_batch(session, selection, request, record.as_ref(), &batch))
            });
            let Some(step) = step.await? else {
                if outdated.as_ref() == Some(&batch) {
                    return Err(subject.busy(None));
                }
                outdated = Some(batch);
                continue;
            };
            queued += step.queued;
            scan.continue_replay(&step.record);
            let done = record.insert(step.record).messages;
            if !batch.is_empty() {
                progress(Progress { done, total });
            }
            if batch.len() == BATCH_SIZE {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Who began the replay with this id, when, why, and how far it has come; `None` if the id is unused.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn replay_record(&self, id: &str) -> Result<Option<ReplayRecord>, OperatorError> {
        self.access()
            .read_rows(|rows, _| Box::pin(rows.replay_record(id)))
            .await
    }

    /// Queues the batch that follows the record as it was `seen`; an empty one finishes the replay. `None`: the purge or
    /// another replay has taken one of its rows, so that it must be read again.
    async fn try_batch(
        &self,
        session: &mut Session<Db>,
        selection: &Selection,
        request: ReplayRequest<'_>,
        seen: Option<&ReplayRecord>,
        batch: &[RowKey],
    ) -> Result<Option<Replayed>, OperatorError> {
        self.access().begin(session).await?;
        let record = session.messages().lock_replay(request, selection).await?;
        check_selection(&record, selection)?;
        let is_overtaken = record.messages != seen.map_or(0, |seen| seen.messages);
        if is_overtaken || record.finished_at.is_some() {
            return Ok(Some(Replayed { queued: 0, record }));
        }
        // Claims before rows, as workers take them, and before the order lock, for which receipts wait.
        for row in batch {
            session.delete_claim(row.claim_key()).await?;
        }
        if !session.messages().requeue_done(batch).await? {
            return Ok(None);
        }
        let record = session.messages().note_replayed(request.id, batch).await?;
        commit(session, Subject::Replay(request.id)).await?;
        let queued = batch.len() as u64;
        Ok(Some(Replayed { queued, record }))
    }
}

fn check_selection(record: &ReplayRecord, selection: &Selection) -> Result<(), OperatorError> {
    if record.selection == selection.to_json() {
        return Ok(());
    }
    Err(OperatorError::ReplayIdUsed {
        record: Box::new(record.clone()),
    })
}

impl fmt::Display for DryRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} would be replayed", messages(self.messages))
    }
}

impl fmt::Display for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "replay {:?} queued {}",
            self.record.id,
            messages(self.queued)
        )?;
        match self.record.messages.saturating_sub(self.queued) {
            0 => Ok(()),
            before => write!(f, " now, and {before} before"),
        }
    }
}

fn messages(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
}
