//! Sends the messages of a round. Each is sent only after the previous one with its key was confirmed.
//!
//! A round waits one second for a destination. After that, the call continues in the background and its messages are
//! postponed, so that an unresponsive destination does not block others. A later round records the late result.

use std::collections::{HashMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::select_all;
use inbox_core::{Envelope, PublishError, Publisher};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::db::OutboxMessage;

/// How long a round waits for a wave (the first message of each queue), and how long it keeps starting new waves.
const WAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// A last-resort timeout. Publishers normally time out sooner, with a better error.
const CALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// With this many late calls, the whole broker is considered unresponsive and nothing more is sent.
const MAX_LATE_CALLS: usize = 64;

/// How long other relays skip a message with a late call. This is also its delay after a crash.
const LATE_CALL_LEASE: Duration = Duration::from_secs(10);

/// A message and the publisher's result.
pub(super) type Attempt = (OutboxMessage, Result<(), PublishError>);

#[derive(Default)]
pub(super) struct SendReport {
    pub(super) tried: Vec<Attempt>,
    /// Rows without a result, and the delay before they are read again.
    pub(super) postponed: Vec<(i64, Duration)>,
}

/// Dropping it aborts its calls, and their messages are sent again.
pub(super) struct Sender {
    publisher: Arc<dyn Publisher>,
    /// At most one for each destination.
    late: Vec<Call>,
    late_results: Vec<Attempt>,
}

struct Call {
    destination: String,
    rows: Vec<i64>,
    task: AbortOnDropHandle<Vec<Attempt>>,
}

impl Sender {
    pub(super) const fn new(publisher: Arc<dyn Publisher>) -> Self {
        Self {
            publisher,
            late: Vec::new(),
            late_results: Vec::new(),
        }
    }

    /// Skips messages that are behind a failed or postponed one.
    pub(super) async fn send(&mut self, messages: Vec<OutboxMessage>) -> SendReport {
        let (began, mut queues, mut sent) =
            (Instant::now(), queues(messages), SendReport::default());
        while !queues.is_empty() && began.elapsed() < WAVE_TIMEOUT {
            let (mut wave, mut behind) = (HashMap::<_, Vec<_>>::new(), HashMap::new());
            for mut queue in std::mem::take(&mut queues) {
                let Some(first) = queue.pop_front() else {
                    continue;
                };
                if self.is_late(&first.destination) {
                    sent.postponed.push((first.row, WAVE_TIMEOUT));
                } else {
                    behind.insert(first.row, queue);
                    wave.entry(first.destination.clone())
                        .or_default()
                        .push(first);
                }
            }
            for (message, result) in self.send_wave(wave, &mut sent.postponed).await {
                let rest = behind.remove(&message.row);
                queues.extend(rest.filter(|rest| result.is_ok() && !rest.is_empty()));
                sent.tried.push((message, result));
            }
        }
        // Postpone the remaining queues, so that a slow key does not delay new messages.
        let next = queues.iter().filter_map(VecDeque::front);
        sent.postponed
            .extend(next.map(|message| (message.row, Duration::ZERO)));
        sent
    }

    /// Calls all destinations concurrently.
    async fn send_wave(
        &mut self,
        wave: HashMap<String, Vec<OutboxMessage>>,
        postponed: &mut Vec<(i64, Duration)>,
    ) -> Vec<Attempt> {
        let calls = Vec::from_iter(wave.into_iter().map(|(destination, messages)| {
            let rows = Vec::from_iter(messages.iter().map(|message| message.row));
            let call = call(Arc::clone(&self.publisher), destination.clone(), messages);
            Call {
                destination,
                rows,
                task: AbortOnDropHandle::new(tokio::spawn(call)),
            }
        }));
        let (deadline, mut tried) = (Instant::now() + WAVE_TIMEOUT, Vec::new());
        for mut call in calls {
            if let Ok(results) = timeout_at(deadline, &mut call.task).await {
                tried.extend(results.unwrap_or_default());
            } else {
                postponed.extend(call.rows.iter().map(|row| (*row, LATE_CALL_LEASE)));
                self.late.push(call);
            }
        }
        tried
    }

    fn is_late(&self, destination: &str) -> bool {
        self.late.len() >= MAX_LATE_CALLS
            || self.late.iter().any(|call| call.destination == destination)
    }

    /// Returns `true` if no late result is pending or unread.
    pub(super) const fn is_idle(&self) -> bool {
        self.late.is_empty() && self.late_results.is_empty()
    }

    /// Waits until there are [late results](Self::take_late_results). Cancel safe.
    pub(super) async fn wait_for_late_results(&mut self) {
        if self.is_idle() {
            std::future::pending().await
        }
        if self.late_results.is_empty() {
            let (results, position, _) =
                select_all(self.late.iter_mut().map(|call| &mut call.task)).await;
            self.late.swap_remove(position);
            self.late_results = results.unwrap_or_default();
        }
    }

    pub(super) fn take_late_results(&mut self) -> Vec<Attempt> {
        let mut results = Vec::new();
        while self.wait_for_late_results().now_or_never().is_some() {
            results.append(&mut self.late_results);
        }
        results
    }
}

/// Returns a queue for each key, and one for each message without a key.
fn queues(messages: Vec<OutboxMessage>) -> Vec<VecDeque<OutboxMessage>> {
    let (mut queues, mut of_key) = (Vec::new(), HashMap::new());
    for message in messages {
        let (new, key) = (queues.len(), message.key.clone());
        let queue = key.map_or(new, |key| *of_key.entry(key).or_insert(new));
        if queue == new {
            queues.push(VecDeque::new());
        }
        queues[queue].push_back(message);
    }
    queues
}

/// Returns a result for every message, even if the publisher panics or hangs.
async fn call(
    publisher: Arc<dyn Publisher>,
    destination: String,
    messages: Vec<OutboxMessage>,
) -> Vec<Attempt> {
    let readable = messages
        .iter()
        .filter_map(|message| message.envelope.as_ref().ok());
    let mut envelopes = Vec::from_iter(readable.cloned());
    // Brokers expire messages by this time, so the time in the outbox must not count.
    let now = Some(SystemTime::now());
    envelopes
        .iter_mut()
        .for_each(|envelope| envelope.published_at = now);

    let publishing = AssertUnwindSafe(publish(&*publisher, &destination, &envelopes));
    let results = timeout(CALL_TIMEOUT, publishing.catch_unwind()).await;
    let mut results = results.into_iter().flatten().flatten();
    let no_result = || PublishError::Failed {
        destination: destination.clone(),
        source: format!("the publisher panicked, or did not return within {CALL_TIMEOUT:?}").into(),
    };
    Vec::from_iter(messages.into_iter().map(|message| {
        let result = match &message.envelope {
            Ok(_) => results.next().unwrap_or_else(|| Err(no_result())),
            Err(error) => Err(PublishError::Invalid {
                destination: destination.clone(),
                reason: error.to_string(),
            }),
        };
        (message, result)
    }))
}

/// Resends invalid messages one by one, because Kafka rejects a whole batch for one bad record.
async fn publish(
    publisher: &dyn Publisher,
    destination: &str,
    envelopes: &[Envelope],
) -> Vec<Result<(), PublishError>> {
    let mut results = publisher.publish_all(destination, envelopes).await;
    for (envelope, result) in envelopes.iter().zip(&mut results) {
        if envelopes.len() > 1 && matches!(result, Err(PublishError::Invalid { .. })) {
            *result = publisher.publish(destination, envelope).await;
        }
    }
    results
}
