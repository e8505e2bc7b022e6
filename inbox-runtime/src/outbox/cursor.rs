//! Decides where the relay's scans start, so that they skip the index entries of sent rows.
//!
//! Skipping a pending row would let a later message with its key overtake it. The scan for pending rows therefore
//! passes an id only when it is *final*: every transaction that may have taken this id or a lower one has ended.

use crate::db::{InboxDatabase, OutboxPoll, OutboxPosition, OutboxRows};

/// The writers are listed only when more ids than this are not known to be final.
const MAX_LAG: i64 = 1000;

#[derive(Default)]
pub(super) struct RelayCursor {
    pub(super) position: OutboxPosition,
    final_id: i64,
    /// An id that is final once `writers` have ended.
    next_id: i64,
    /// The transactions that were writing to the outbox after `next_id` was read.
    writers: Vec<i64>,
}

impl RelayCursor {
    /// Checks for work, and moves the position to it. A full poll starts at the beginning.
    pub(super) async fn poll<Db: InboxDatabase>(
        &mut self,
        rows: &mut OutboxRows<'_, Db>,
        is_full: bool,
    ) -> sqlx::Result<OutboxPoll> {
        let from = if is_full {
            OutboxPosition::default()
        } else {
            self.position
        };
        let status = rows.poll(from).await?;
        // The table was emptied or restored, so ids may be used again.
        if status.last_id < self.next_id {
            *self = Self::default();
        }
        // This must come before `final_id` changes, because the status may have missed a writer that has just ended.
        self.position = OutboxPosition {
            pending: status.first_pending.unwrap_or(i64::MAX).min(self.final_id),
            due: status
                .first_due
                .unwrap_or(status.horizon)
                .min(status.horizon),
        };
        if status.last_id - self.final_id > MAX_LAG
            && let Some(writers) = rows.writers().await?
        {
            self.writers.retain(|writer| writers.contains(writer));
            if self.writers.is_empty() {
                self.final_id = std::mem::replace(&mut self.next_id, status.last_id);
                self.writers = writers;
            }
        }
        Ok(status)
    }
}
