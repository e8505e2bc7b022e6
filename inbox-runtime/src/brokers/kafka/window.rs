//! Tracks which records of a partition are done, and how far its offset may be committed.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::Arc;

use inbox_core::adapter::Disposition;

/// Limits the records from the first unfinished one on. They use memory, and are all redelivered after a crash.
const MAX_RECORDS: i64 = 10_000;

/// A partition's committed state: the offset, and `started` in its metadata.
///
/// A record is delivered only after a checkpoint covers it. After a crash, the next owner therefore knows which records
/// may have caused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Checkpoint {
    /// The next offset to read.
    pub(super) offset: i64,
    /// The records below this offset may have been started.
    pub(super) started: i64,
}

impl Checkpoint {
    const STARTED: &str = "inbox: started below ";

    /// Returns `None` if another program committed the offset.
    pub(super) fn of(offset: i64, metadata: &str) -> Option<Self> {
        let started = metadata.strip_prefix(Self::STARTED)?.parse().ok()?;
        Some(Self { offset, started })
    }

    pub(super) fn metadata(self) -> String {
        format!("{}{}", Self::STARTED, self.started)
    }
}

/// The commit left by the partition's previous owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Inherited {
    Nothing,
    Checkpoint(Checkpoint),
    /// Offsets that were set by hand, or by another program.
    Unknown,
    /// The request for the commit failed, so there may be none.
    Unread,
}

/// The offsets of one partition. Each assignment of it gets a new window, so that stale acks cannot be committed.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    inherited: Inherited,
    prefetch: i64,
    /// Delivered records by offset, from the first that is not done.
    records: VecDeque<(i64, Status)>,
    /// The offset of the first record of this assignment.
    first: Option<i64>,
    /// One past the highest offset delivered.
    next: Option<i64>,
    /// The lowest offset that the client can yield next.
    cursor: Option<i64>,
    /// No record has arrived since the last seek.
    is_seeking: bool,
    /// Everything below this offset is done.
    done: Option<i64>,
    /// The last checkpoint that the broker confirmed.
    committed: Option<Checkpoint>,
    /// `next` when the last commit was sent.
    sent_at: Option<i64>,
    /// A record that waits for a checkpoint to cover it.
    blocked: Option<i64>,
    in_flight: usize,
    is_nacked: bool,
    /// The partition is being revoked, and delivers no more records.
    pub(super) is_revoked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    InFlight,
    Nacked,
    Done,
}

/// The action to take for a fetched record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Taken {
    /// Deliver it. With `in_doubt`, it may have been in flight when an earlier assignment ended.
    New { in_doubt: bool },
    /// Deliver it again, because it was nacked.
    Again,
    /// Skip it, because it is in flight or done.
    Known,
}

impl Window {
    pub(super) fn new(
        topic: Arc<str>,
        partition: i32,
        inherited: Inherited,
        prefetch: NonZeroUsize,
    ) -> Self {
        Self {
            topic,
            partition,
            inherited,
            prefetch: u32::try_from(prefetch.get()).unwrap_or(u32::MAX).into(),
            records: VecDeque::new(),
            first: None,
            next: None,
            cursor: None,
            is_seeking: false,
            done: None,
            committed: None,
            sent_at: None,
            blocked: None,
            in_flight: 0,
            is_nacked: false,
            is_revoked: false,
        }
    }

    /// Whether a fetched record lies behind the cursor, which means that the log was truncated or recreated.
    pub(super) fn is_past(&self, offset: i64) -> bool {
        self.cursor.is_some_and(|cursor| offset < cursor)
    }

    /// Whether the client has chosen to start at a fetched record, because no offset led to it.
    pub(super) fn is_chosen_start(&self, offset: i64) -> bool {
        let lacks_offset = match self.inherited {
            Inherited::Nothing | Inherited::Unread => true,
            Inherited::Checkpoint(checkpoint) => offset < checkpoint.offset,
            Inherited::Unknown => false,
        };
        self.is_past(offset) || self.first.is_none() && lacks_offset
    }

    /// The first record that was delivered and is not done.
    pub(super) fn first_open(&self) -> Option<i64> {
        self.records.front().map(|(offset, _)| *offset)
    }

    /// Returns `true` if the window has room for this record and a checkpoint covers it. If only the checkpoint is
    /// missing, the next one will cover it.
    pub(super) fn may_start(&mut self, offset: i64) -> bool {
        self.first.get_or_insert(offset);
        if self.records.len() as i64 >= MAX_RECORDS.max(self.prefetch) && self.next <= Some(offset)
        {
            // The record that the window is waiting for may have been removed from the log.
            self.read_to(offset);
            return false;
        }
        let may_start = self
            .committed
            .is_some_and(|checkpoint| offset < checkpoint.started);
        self.blocked = (!may_start).then_some(offset);
        may_start
    }

    pub(super) fn take(&mut self, offset: i64) -> Taken {
        self.read_to(offset);
        self.cursor = Some(offset + 1);
        if self.next.is_none_or(|next| offset >= next) {
            self.first.get_or_insert(offset);
            self.next = Some(offset + 1);
            self.records.push_back((offset, Status::InFlight));
            self.in_flight += 1;
            return Taken::New {
                in_doubt: offset < self.in_doubt_before(),
            };
        }
        match self.status(offset) {
            Some(status @ Status::Nacked) => {
                *status = Status::InFlight;
                self.in_flight += 1;
                Taken::Again
            }
            _ => Taken::Known,
        }
    }

    pub(super) fn settle(&mut self, offset: i64, disposition: Disposition) {
        let Some(status @ Status::InFlight) = self.status(offset) else {
            return;
        };
        match disposition {
            Disposition::Ack => *status = Status::Done,
            _ => {
                *status = Status::Nacked;
                self.is_nacked = true;
            }
        }
        self.in_flight -= 1;
        self.advance();
    }

    fn advance(&mut self) {
        while let Some((offset, Status::Done)) = self.records.front() {
            self.done = Some(offset + 1);
            self.records.pop_front();
        }
    }

    /// Moves the cursor over offsets that hold no record.
    fn read_to(&mut self, offset: i64) {
        self.is_seeking = false;
        let cursor = self.cursor.replace(offset).unwrap_or(offset);
        if cursor == offset {
            return;
        }
        // Nacked records in the gap were removed by retention or compaction, and will not be redelivered.
        for (missed, status) in &mut self.records {
            if (cursor..offset).contains(missed) && *status == Status::Nacked {
                *status = Status::Done;
            }
        }
        self.advance();
    }

    /// Counts trailing transaction markers and aborted records as done. All real records below `offset` must have been
    /// taken.
    pub(super) fn skip_to(&mut self, offset: i64) {
        if self.is_seeking || self.is_past(offset) {
            return;
        }
        self.read_to(offset);
        if self.records.is_empty() && self.done < Some(offset) {
            self.first.get_or_insert(offset);
            self.next = Some(offset);
            self.done = Some(offset);
        }
    }

    pub(super) const fn seek(&mut self, offset: i64) {
        self.cursor = Some(offset);
        self.is_seeking = true;
    }

    fn status(&mut self, offset: i64) -> Option<&mut Status> {
        let index = self
            .records
            .binary_search_by_key(&offset, |(offset, _)| *offset);
        Some(&mut self.records[index.ok()?].1)
    }

    pub(super) const fn is_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// The records below this offset may have been in flight when an earlier assignment ended.
    fn in_doubt_before(&self) -> i64 {
        let first = self.first.unwrap_or_default();
        match self.inherited {
            Inherited::Nothing => first,
            // Otherwise the log was truncated or recreated.
            Inherited::Checkpoint(checkpoint) if checkpoint.offset <= first => checkpoint.started,
            Inherited::Checkpoint(_) | Inherited::Unknown | Inherited::Unread => {
                first + self.prefetch
            }
        }
    }

    /// Returns the next checkpoint, if one is due. A final one (`is_ending`) marks only records in flight as started.
    pub(super) fn to_commit(&self, is_ending: bool) -> Option<Checkpoint> {
        let offset = self.done.or(self.first)?;
        if is_ending || self.is_revoked {
            // Without an earlier checkpoint nothing was delivered.
            let committed = self.committed?;
            let last = self.records.iter().rev();
            let last = last
                .filter(|(_, status)| *status == Status::InFlight)
                .map(|(in_flight, _)| in_flight + 1)
                .next();
            let started = offset
                .max(self.in_doubt_before())
                .max(last.unwrap_or(offset));
            let has_changed = offset > committed.offset || started < committed.started;
            return has_changed.then_some(Checkpoint { offset, started });
        }
        // Covers two more commits at the current pace, so that records rarely have to wait for one.
        let next = self.next.unwrap_or(offset);
        let pace = next - self.sent_at.unwrap_or(next);
        let ahead = 2 * pace.max(self.prefetch);
        let started = next.max(self.blocked.map_or(next, |blocked| blocked + 1)) + ahead;
        let is_due = self.committed.is_none_or(|committed| {
            offset > committed.offset || committed.started < started - ahead / 2
        });
        is_due.then_some(Checkpoint {
            offset,
            started: started.max(self.in_doubt_before()),
        })
    }

    /// Whether a record waits for a commit.
    pub(super) const fn is_blocked(&self) -> bool {
        self.blocked.is_some()
    }

    pub(super) const fn on_commit_sent(&mut self) {
        self.sent_at = self.next;
    }

    pub(super) const fn on_committed(&mut self, checkpoint: Checkpoint) {
        self.committed = Some(checkpoint);
    }

    /// Returns `true` if this record is committed, or cannot be yet because an earlier one is unfinished.
    pub(super) fn is_settled(&self, offset: i64) -> bool {
        self.committed
            .is_some_and(|committed| committed.offset > offset)
            || self.done <= Some(offset)
    }

    /// The offset to seek to, if a record was nacked since the last call.
    pub(super) fn take_nacked(&mut self) -> Option<i64> {
        if !std::mem::take(&mut self.is_nacked) {
            return None;
        }
        self.records
            .iter()
            .find(|(_, status)| *status == Status::Nacked)
            .map(|(offset, _)| *offset)
    }
}

#[cfg(test)]
mod tests;
