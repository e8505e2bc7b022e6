//! Sends the messages of a round, each after the one before it in its key was confirmed.
//!
//! A round waits a second for a destination. Then the call goes on by itself and its messages are postponed, so that a
//! destination that does not answer holds up no other. A later round records the answer.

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

/// How long a round waits for a wave, which is the first message of each line, and for how long it begins new ones.
const WAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a call may take. Publishers give up sooner by themselves, and say why.
const CALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// With so many late calls it is the broker that does not answer, and nothing more is sent.
const MAX_LATE_CALLS: usize = 64;

/// For how long other relays leave a message to its late call. After a crash that is how long it waits.
const LATE_CALL_LEASE: Duration = Duration::from_secs(10);

/// A message, and what the publisher answered.
pub(super) type Attempt = (OutboxMessage, Result<(), PublishError>);

/// What became of the messages of a round.
#[derive(Default)]
pub(super) struct SendReport {
    pub(super) tried: Vec<Attempt>,
    /// Rows without an answer, and when to look at them again.
    pub(super) postponed: Vec<(i64, Duration)>,
}

/// If it is dropped, its calls are, and their messages are sent again.
pub(super) struct Sender {
    publisher: Arc<dyn Publisher>,
    /// One for each destination at most.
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

    /// Leaves out what is behind a message that has failed or is postponed.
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
        // What it had no time for lines up, so that a slow key is out of the way of new messages.
        let next = queues.iter().filter_map(VecDeque::front);
        sent.postponed
            .extend(next.map(|message| (message.row, Duration::ZERO)));
        sent
    }

    /// Calls all destinations at once.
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

    /// Whether no answer is still to come, or to be taken.
    pub(super) const fn is_idle(&self) -> bool {
        self.late.is_empty() && self.late_results.is_empty()
    }

    /// Waits until there are [late answers](Self::take_late_results). May be dropped.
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

/// A line for each key, and one for each message without.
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

/// Has an answer for every message, whatever the publisher does.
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
        source: format!("the publisher panicked, or gave no answer within {CALL_TIMEOUT:?}").into(),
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

/// Only a message that is alone is blamed: Kafka refuses a whole batch for one record.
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
