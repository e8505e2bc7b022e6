//! Commits the windows' checkpoints, one request at a time.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};

use super::broker::brokers;
use super::member::Member;
use super::state::WindowId;
use super::window::{Checkpoint, Window};
use crate::log_limit::log_limited;

/// The minimum time between the commits of a busy member.
const INTERVAL: Duration = Duration::from_millis(20);

/// Azure Event Hubs allows four commits a second.
const EVENT_HUBS_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the time that must pass between any two commits to these brokers.
fn min_interval(brokers: &str) -> Duration {
    match brokers.to_ascii_lowercase().contains(".servicebus.") {
        true => EVENT_HUBS_INTERVAL,
        false => Duration::ZERO,
    }
}

/// The delay after a failed commit.
const BACKOFF: Duration = Duration::from_millis(250);

pub(super) struct Committer {
    /// Only a blocking commit reports its result, and the poller must not block.
    thread: JoinHandle<()>,
    requests: mpsc::Sender<TopicPartitionList>,
    results: mpsc::Receiver<KafkaResult<()>>,
    in_flight: Vec<(WindowId, Checkpoint)>,
    not_before: Instant,
    has_failed: bool,
    sends_metadata: bool,
}

impl Committer {
    pub(super) fn start(member: &Member) -> io::Result<Self> {
        let (client, shared) = (Arc::clone(&member.client), Arc::clone(&member.shared));
        let (requests, requested) = mpsc::channel();
        let (respond, results) = mpsc::channel();
        let min_interval = min_interval(brokers(&member.options.config));
        let thread = std::thread::Builder::new()
            .name("inbox-kafka-commit".to_owned())
            .spawn(move || {
                for offsets in requested {
                    let began = Instant::now();
                    shared.lose_on_panic(|| {
                        drop(respond.send(client.commit(&offsets, CommitMode::Sync)))
                    });
                    shared.wake_poller();
                    std::thread::sleep(min_interval.saturating_sub(began.elapsed()));
                }
            })?;
        Ok(Self {
            thread,
            requests,
            results,
            in_flight: Vec::new(),
            not_before: Instant::now(),
            has_failed: false,
            sends_metadata: true,
        })
    }

    const fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(super) fn skip_delay(&mut self) {
        self.not_before = Instant::now();
    }

    /// Sends the checkpoints that have changed, if a commit is due.
    pub(super) fn send(&mut self, member: &Member) {
        let now = Instant::now();
        let mut state = member.shared.lock();
        // A blocked record skips the interval, but not the backoff.
        let is_urgent = !self.has_failed && state.windows.values().any(Window::is_blocked);
        if self.is_busy() || now < self.not_before && !is_urgent {
            return;
        }
        let mut offsets = TopicPartitionList::new();
        let is_ending = state.is_stopping;
        for (id, window) in &mut state.windows {
            let Some(checkpoint) = window.to_commit(is_ending) else {
                continue;
            };
            let mut entry = offsets.add_partition(&window.topic, window.partition);
            if entry.set_offset(Offset::Offset(checkpoint.offset)).is_ok() {
                if self.sends_metadata {
                    entry.set_metadata(checkpoint.metadata());
                }
                window.on_commit_sent();
                self.in_flight.push((*id, checkpoint));
            }
        }
        drop(state);
        if self.in_flight.is_empty() {
            return;
        }
        self.not_before = now + INTERVAL;
        if self.requests.send(offsets).is_err() {
            member
                .shared
                .lose("the Kafka commit thread exited unexpectedly".to_owned());
        }
    }

    /// Applies the result of the commit in flight, if it has arrived.
    pub(super) fn receive(&mut self, member: &Member) {
        let Ok(result) = self.results.try_recv() else {
            return;
        };
        let sent = std::mem::take(&mut self.in_flight);
        if let Err(error) = result {
            return self.on_failure(&error);
        }
        self.has_failed = false;
        member.end_outage();
        for (id, checkpoint) in sent {
            member
                .shared
                .with_window(id, |window| window.on_committed(checkpoint));
        }
        member.shared.notify();
    }

    /// The checkpoints stay uncommitted, so they are sent again unless their partitions are revoked first.
    fn on_failure(&mut self, error: &KafkaError) {
        if error.rdkafka_error_code() == Some(Code::OffsetMetadataTooLarge) {
            log_limited!(
                warn,
                (),
                "the brokers reject the metadata of committed offsets, so the records in flight during a crash cannot \
                 be identified: raise the brokers' `offset.metadata.max.bytes` to at least 64"
            );
            self.sends_metadata = false;
            return;
        }
        self.not_before = Instant::now() + BACKOFF;
        self.has_failed = true;
        match error.rdkafka_error_code() {
            Some(Code::RebalanceInProgress | Code::IllegalGeneration | Code::UnknownMemberId) => {
                tracing::debug!(%error, "the group is rebalancing; retrying the offset commit")
            }
            _ => log_limited!(warn, error.to_string(), %error, "an offset commit failed; retrying"),
        }
    }

    /// Waits for the commit in flight, and drops the thread's reference to the client.
    pub(super) fn join(self) {
        drop(self.requests);
        let _ = self.thread.join();
    }
}
