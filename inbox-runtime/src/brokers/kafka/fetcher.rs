//! Moves records from librdkafka's queues to the deliveries, within the prefetch.
//!
//! Each partition has its own queue, so records can wait there while the main queue is still polled. This keeps a
//! member with slow handlers in its group.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::Envelope;
use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::message::{BorrowedMessage, Message as _};

use super::context::Context;
use super::member::{Member, Options};
use super::message;
use super::state::WindowId;
use super::window::{Inherited, Window};

/// How often the client's read positions are checked.
const POSITION_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Fetcher {
    /// Read round-robin.
    partitions: VecDeque<Partition>,
    positions_due: Option<Instant>,
}

struct Partition {
    topic: Arc<str>,
    number: i32,
    window: WindowId,
    queue: PartitionQueue<Context>,
    /// Records that arrived on the main queue before this one was split off, or that may not start yet.
    buffered: VecDeque<Record>,
}

struct Record {
    offset: i64,
    /// `None` for a record that is skipped.
    envelope: Option<Envelope>,
}

impl Fetcher {
    pub(super) fn add(&mut self, member: &Member, topic: &str, number: i32, inherited: Inherited) {
        let Some(mut queue) = member.client.split_partition_queue(topic, number) else {
            let why = format!("librdkafka has no queue for partition {number} of `{topic}`");
            return member.shared.lose(why);
        };
        let waking = Arc::clone(&member.shared);
        queue.set_nonempty_callback(move || waking.wake_poller());
        let window = Window::new(topic.into(), number, inherited, member.options.prefetch);
        self.partitions.push_back(Partition {
            topic: Arc::clone(&window.topic),
            number,
            window: member.shared.lock().open_window(window),
            queue,
            buffered: VecDeque::new(),
        });
    }

    /// Stops reading a partition and returns its window.
    pub(super) fn remove(&mut self, topic: &str, number: i32) -> Option<WindowId> {
        let window = self.find(topic, number)?.window;
        self.partitions.retain(|other| other.window != window);
        Some(window)
    }

    /// Buffers a record from the main queue, unless its partition was revoked.
    pub(super) fn buffer(&mut self, record: &BorrowedMessage<'_>, options: &Options) {
        if let Some(partition) = self.find(record.topic(), record.partition()) {
            partition.buffered.push_back(Record::new(record, options));
        }
    }

    fn find(&mut self, topic: &str, number: i32) -> Option<&mut Partition> {
        self.partitions
            .iter_mut()
            .find(|partition| *partition.topic == *topic && partition.number == number)
    }

    /// Delivers as many records as the prefetch allows. Returns `true` if there were any.
    pub(super) fn fetch(&mut self, member: &Member) -> bool {
        let room = member.shared.lock().room(member.options.prefetch);
        let mut has_delivered = false;
        for (window, record) in std::iter::from_fn(|| self.next(member)).take(room) {
            let mut state = member.shared.lock();
            state.deliver(window, record.offset, record.envelope);
            has_delivered = true;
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
        // Stopping discards records that were read, and those must not be committed.
        if state.is_stopping {
            return;
        }
        for position in positions.elements() {
            if let Offset::Offset(offset) = position.offset()
                && let Some(partition) = self.find(position.topic(), position.partition())
                && partition.buffered.is_empty()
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
        let record = match self.buffered.pop_front() {
            Some(record) => record,
            None => {
                let polled = self.queue.poll(Duration::ZERO)?;
                let record = polled.inspect_err(|error| member.on_error(error)).ok()?;
                Record::new(&record, &member.options)
            }
        };
        let mut state = member.shared.lock();
        let window = state.windows.get_mut(&self.window)?;
        let offset = record.offset;
        if window.is_past(offset) {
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
            Some(record)
        } else {
            self.buffered.push_front(record);
            None
        }
    }

    fn seek(&mut self, member: &Member, offset: i64) {
        let Member { client, shared, .. } = member;
        self.buffered.clear();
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

impl Record {
    fn new(record: &BorrowedMessage<'_>, options: &Options) -> Self {
        let is_skipped = options.skips_null_bodies && record.payload().is_none();
        Self {
            offset: record.offset(),
            envelope: (!is_skipped).then(|| message::envelope(record, options.ordered_by)),
        }
    }
}
