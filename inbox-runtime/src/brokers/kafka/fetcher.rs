//! Moves records from librdkafka's queue to the deliveries, within the prefetch.
//!
//! The queue is always drained, which keeps a member with slow handlers in its group. Records wait in a [`Buffer`] for
//! each partition, and a partition is paused while its buffer is full. librdkafka could keep a queue for each partition
//! instead, but it would apply its size limit to each of them separately.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{Offset, TopicPartitionList};

use super::buffer::{Buffer, Record};
use super::member::{Member, Options, is_unreadable};
use super::message;
use super::state::WindowId;
use super::window::{Inherited, Window};
use crate::log_limit::log_limited;

/// How often the client's read positions are checked.
const POSITION_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Fetcher {
    /// Read round-robin.
    partitions: VecDeque<Partition>,
    positions_due: Option<Instant>,
    /// Why some records cannot be read. This ends the assignment, once the records before them are delivered.
    unreadable: Option<KafkaError>,
}

struct Partition {
    topic: Arc<str>,
    number: i32,
    window: WindowId,
    buffer: Buffer,
    is_paused: bool,
}

impl Fetcher {
    /// Begins to read a partition, and returns its window.
    pub(super) fn add(
        &mut self,
        member: &Member,
        topic: &str,
        number: i32,
        inherited: Inherited,
    ) -> WindowId {
        let window = Window::new(topic.into(), number, inherited, member.options.prefetch);
        let (topic, window) = (
            Arc::clone(&window.topic),
            member.shared.lock().open_window(window),
        );
        self.partitions.push_back(Partition {
            topic,
            number,
            window,
            buffer: Buffer::default(),
            is_paused: false,
        });
        window
    }

    /// Stops reading a partition and returns its window.
    pub(super) fn remove(&mut self, topic: &str, number: i32) -> Option<WindowId> {
        let window = self.find(topic, number)?.window;
        self.partitions.retain(|other| other.window != window);
        Some(window)
    }

    /// Buffers a record, unless its partition was revoked.
    pub(super) fn buffer(&mut self, member: &Member, record: &BorrowedMessage<'_>) {
        // Committing this record could skip the unreadable ones.
        if self.unreadable.is_some() {
            return;
        }
        let (total, partitions) = (self.buffered_bytes(), self.partitions.len());
        if let Some(partition) = self.find(record.topic(), record.partition()) {
            let others = total - partition.buffer.bytes();
            partition.buffer.push(copy(record, &member.options));
            if partition
                .buffer
                .is_full(others + partition.buffer.bytes(), partitions)
            {
                partition.set_paused(member, true);
            }
        }
    }

    pub(super) fn on_error(&mut self, member: &Member, error: KafkaError) {
        if !is_unreadable(&error) {
            member.on_error(&error);
        } else if self.unreadable.is_none() {
            log_limited!(
                warn,
                error.to_string(),
                %error,
                "Kafka records cannot be read; delivering those that were already fetched"
            );
            self.unreadable = Some(error);
        }
    }

    /// Resumes the partitions whose buffers are low, unless records were unreadable.
    pub(super) fn refill(&mut self, member: &Member) {
        let total = self.buffered_bytes();
        for partition in &mut self.partitions {
            if self.unreadable.is_some() {
                partition.set_paused(member, true);
            } else if partition.buffer.is_low(total) {
                partition.set_paused(member, false);
            }
        }
        if let Some(error) = &self.unreadable
            && total == 0
        {
            member.on_error(error);
        }
    }

    fn buffered_bytes(&self) -> usize {
        self.partitions.iter().map(|one| one.buffer.bytes()).sum()
    }

    fn find(&mut self, topic: &str, number: i32) -> Option<&mut Partition> {
        self.partitions
            .iter_mut()
            .find(|partition| partition.number == number && *partition.topic == *topic)
    }

    /// Delivers as many records as the prefetch allows. Returns `true` if there were any.
    pub(super) fn fetch(&mut self, member: &Member) -> bool {
        let room = member.shared.lock().room(member.options.prefetch);
        let mut has_delivered = false;
        for (window, record) in std::iter::from_fn(|| self.next(member)).take(room) {
            let mut state = member.shared.lock();
            state.deliver(window, record.offset, record.envelope);
            has_delivered = true;
            if state.is_full() {
                break;
            }
        }
        if has_delivered {
            member.end_outage();
            member.shared.notify();
        }
        has_delivered
    }

    fn next(&mut self, member: &Member) -> Option<(WindowId, Record)> {
        (0..self.partitions.len()).find_map(|_| {
            self.partitions.rotate_left(1);
            let partition = self.partitions.back_mut()?;
            let record = partition.next(member)?;
            Some((partition.window, record))
        })
    }

    /// Lets commits pass the offsets that the client skips silently: transaction markers and aborted records.
    pub(super) fn skip_gaps(&mut self, member: &Member) {
        let now = Instant::now();
        if Some(now) < self.positions_due || self.partitions.is_empty() {
            return;
        }
        self.positions_due = Some(now + POSITION_INTERVAL);
        let Ok(positions) = member.client.position() else {
            return;
        };
        let mut state = member.shared.lock();
        // In both cases, records that were read are discarded, and those must not be committed.
        if state.is_stopping || self.unreadable.is_some() {
            return;
        }
        for position in positions.elements() {
            if let Offset::Offset(offset) = position.offset()
                && let Some(partition) = self.find(position.topic(), position.partition())
                && partition.buffer.is_empty()
                && let Some(window) = state.windows.get_mut(&partition.window)
            {
                window.skip_to(offset);
            }
        }
    }

    /// Kafka has no redelivery, so a nack is a seek.
    pub(super) fn rewind(&mut self, member: &Member) {
        let nacked = member.shared.lock().take_nacked();
        for (window, offset) in nacked {
            if let Some(partition) = self.partitions.iter_mut().find(|one| one.window == window) {
                partition.seek(member, offset);
            }
        }
    }
}

impl Partition {
    /// Returns the next record, if it may start.
    fn next(&mut self, member: &Member) -> Option<Record> {
        let &Record {
            offset, timestamp, ..
        } = self.buffer.peek()?;
        let mut state = member.shared.lock();
        let window = state.windows.get_mut(&self.window)?;
        if window.is_chosen_start(offset) && member.options.is_too_old(timestamp) {
            drop(state);
            member.shared.lose(format!(
                "the Kafka partition `{}/{}` has no valid offset, and starts with a record whose age must be \
                 checked first",
                self.topic, self.number
            ));
            None
        } else if window.is_past(offset) {
            // The topic was recreated or its log truncated, so the old offsets now refer to different records.
            let from = window.first_open().map_or(offset, |open| open.min(offset));
            tracing::warn!(
                offset,
                from,
                "a partition was truncated or recreated; reading it again"
            );
            let (topic, prefetch) = (Arc::clone(&self.topic), member.options.prefetch);
            let new = Window::new(topic, self.number, Inherited::Nothing, prefetch);
            state.close_windows(&[self.window]);
            self.window = state.open_window(new);
            drop(state);
            self.seek(member, from);
            None
        } else if window.may_start(offset) {
            self.buffer.pop()
        } else {
            None
        }
    }

    /// A pause discards the records that the client has not returned yet. It fetches them again after the pause.
    fn set_paused(&mut self, member: &Member, is_paused: bool) {
        if std::mem::replace(&mut self.is_paused, is_paused) == is_paused {
            return;
        }
        let mut partition = TopicPartitionList::new();
        partition.add_partition(&self.topic, self.number);
        let changed = match is_paused {
            true => member.client.pause(&partition),
            false => member.client.resume(&partition),
        };
        if let Err(error) = changed {
            let why = format!(
                "cannot pause or resume the topic `{}` ({error})",
                self.topic
            );
            member.shared.lose(why);
        }
    }

    fn seek(&mut self, member: &Member, offset: i64) {
        let Member { client, shared, .. } = member;
        self.buffer = Buffer::default();
        shared.with_window(self.window, |window| window.seek(offset));
        let offset = Offset::Offset(offset);
        if let Err(error) = client.seek(&self.topic, self.number, offset, Duration::ZERO) {
            shared.lose(format!(
                "cannot seek in the topic `{}` ({error})",
                self.topic
            ));
        }
    }
}

/// Copies a record, because a borrowed one keeps the broker's whole response in memory.
fn copy(record: &BorrowedMessage<'_>, options: &Options) -> Record {
    let is_skipped = options.skips_null_bodies && record.payload().is_none();
    Record {
        offset: record.offset(),
        // The broker's search by time ignores a negative one, so the check before an open could not explain a refusal.
        timestamp: record.timestamp().to_millis().filter(|time| *time >= 0),
        envelope: (!is_skipped).then(|| message::envelope(record, options.ordered_by)),
    }
}
