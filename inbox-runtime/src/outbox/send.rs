//! Sends the messages of a round. Each is sent only after the previous one with its key was confirmed.
//!
//! Each destination has at most one call at a time, and does not wait for the calls of others. A call that outlasts the
//! round is *late*: it continues in the background, its messages are postponed, and a later round records its result.
//! Rounds do not wait at all for a destination whose last call was slow.

use std::collections::{HashMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::select_all;
use inbox_core::Envelope;
use inbox_core::adapter::{PublishError, Publisher};
use tokio::task::JoinError;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::outcome::Attempt;
use super::rests::Rests;
use crate::db::{DueFilter, OutboxMessage};
use crate::observe::{Traces, record_error};
use crate::task::spawn;

/// How long a round keeps starting calls, and how long it waits after starting the last one.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// A call that takes longer marks its destination as slow, until a call is quick or `SLOW_FOR` has passed.
const SLOW_CALL: Duration = Duration::from_millis(250);
const SLOW_FOR: Duration = Duration::from_secs(60);

/// A last-resort timeout. Publishers normally time out sooner, with a better error.
const CALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// With this many late calls, the whole broker is considered unresponsive and nothing more is sent.
const MAX_LATE_CALLS: usize = 64;

/// How long other relays skip a message with a late call. This is also its delay after a crash.
const LATE_CALL_LEASE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct SendReport {
    pub(super) tried: Vec<Attempt>,
    /// Rows without a result, and the delay before they are read again.
    pub(super) postponed: Vec<(i64, Duration)>,
    /// The local messages whose turn has come. They are delivered when the round is recorded.
    pub(super) local: Vec<OutboxMessage>,
}

/// Dropping it aborts its calls, and their messages are sent again.
pub(super) struct Sender {
    /// Without one, the messages for the broker are left to the relays of other processes.
    publisher: Option<Arc<dyn Publisher>>,
    traces: Traces,
    /// At most one for each destination.
    late: Vec<Call>,
    late_results: Vec<Attempt>,
    /// The slow destinations, each with the time at which that ends.
    slow: HashMap<String, Instant>,
    pub(super) rests: Rests,
    /// After a slow call with resent messages, resending pauses for as long as the call took. A busy key advances by
    /// only one message per call, so it would fall behind if every call were slow.
    resend_at: Instant,
}

struct Call {
    destination: String,
    rows: Vec<i64>,
    task: AbortOnDropHandle<Returned>,
}

/// The results of a call, and how long it took.
type Returned = (Vec<Attempt>, Duration);

impl Sender {
    pub(super) fn new(publisher: Option<Arc<dyn Publisher>>, traces: Traces) -> Self {
        Self {
            publisher,
            traces,
            late: Vec::new(),
            late_results: Vec::new(),
            slow: HashMap::new(),
            rests: Rests::default(),
            resend_at: Instant::now(),
        }
    }

    pub(super) fn publisher(&self) -> Option<Arc<dyn Publisher>> {
        self.publisher.clone()
    }

    pub(super) const fn has_publisher(&self) -> bool {
        self.publisher.is_some()
    }

    /// Returns the end of the pause in resending, if there is one.
    pub(super) fn resend_at(&self) -> Option<std::time::Instant> {
        (self.resend_at > Instant::now()).then(|| self.resend_at.into_std())
    }

    /// Skips messages that are behind a failed or postponed one.
    pub(super) async fn send(&mut self, messages: Vec<OutboxMessage>) -> SendReport {
        let (began, mut ready, mut sent) =
            (Instant::now(), queues(messages), SendReport::default());
        let (mut calls, mut behind, mut deadline) = (Vec::<Call>::new(), HashMap::new(), began);
        self.slow.retain(|_, until| *until > began);
        loop {
            let may_start = began.elapsed() < ROUND_TIMEOUT;
            let mut batches = HashMap::<_, Vec<_>>::new();
            for mut queue in std::mem::take(&mut ready) {
                while let Some(local) = queue.pop_front_if(|it| it.is_local && it.is_loaded) {
                    sent.local.push(local);
                }
                let Some(first) = queue.pop_front() else {
                    continue;
                };
                if first.is_local || !self.has_publisher() {
                    // It is left to a round that loads it, or to another relay.
                } else if let Err(reason) = first.envelope.clone() {
                    // It must not be postponed, because its key may be unable to block.
                    let destination = first.destination.clone();
                    let invalid = PublishError::Invalid {
                        destination,
                        reason,
                    };
                    sent.tried.push((first, Err(invalid)));
                } else if self.is_late(&first.destination) && !first.is_new() {
                    sent.postponed.push((first.row, ROUND_TIMEOUT));
                } else if self.is_late(&first.destination) || !first.is_loaded || !may_start {
                    // This moves a new message out of the way of those behind it. Any other stays due.
                    if first.is_new() {
                        sent.postponed.push((first.row, Duration::ZERO));
                    }
                } else if calls
                    .iter()
                    .any(|call| call.destination == first.destination)
                {
                    queue.push_front(first);
                    ready.push(queue);
                } else {
                    behind.insert(first.row, queue);
                    batches
                        .entry(first.destination.clone())
                        .or_default()
                        .push(first);
                }
            }
            for (destination, mut messages) in batches {
                self.rests.defer(&destination, &mut messages);
                if messages.is_empty() {
                    continue;
                }
                let Some(publisher) = self.publisher.clone() else {
                    break;
                };
                let call = self.start(publisher, destination, messages);
                if self.slow.contains_key(&call.destination) {
                    self.leave(call, &mut sent);
                } else {
                    deadline = Instant::now() + ROUND_TIMEOUT;
                    calls.push(call);
                }
            }
            if calls.is_empty() {
                return sent;
            }
            let Ok((call, returned)) = timeout_at(deadline, first_to_return(&mut calls)).await
            else {
                // One more turn postpones the queues that waited for these calls.
                for call in std::mem::take(&mut calls) {
                    self.leave(call, &mut sent);
                }
                continue;
            };
            for (message, result) in self.finish(call, returned) {
                ready.extend(behind.remove(&message.row).filter(|_| result.is_ok()));
                sent.tried.push((message, result));
            }
        }
    }

    fn start(
        &self,
        publisher: Arc<dyn Publisher>,
        destination: String,
        messages: Vec<OutboxMessage>,
    ) -> Call {
        let rows = Vec::from_iter(messages.iter().map(|message| message.row));
        let calling = call(
            publisher,
            self.traces.clone(),
            destination.clone(),
            messages,
        );
        let timed = async move {
            let began = Instant::now();
            (calling.await, began.elapsed())
        };
        Call {
            destination,
            rows,
            task: AbortOnDropHandle::new(spawn(timed)),
        }
    }

    /// Lets a call continue in the background.
    fn leave(&mut self, call: Call, sent: &mut SendReport) {
        sent.postponed
            .extend(call.rows.iter().map(|row| (*row, LATE_CALL_LEASE)));
        self.late.push(call);
    }

    fn finish(&mut self, call: Call, returned: Result<Returned, JoinError>) -> Vec<Attempt> {
        let (tried, took) = returned.unwrap_or_default();
        self.rests.record_call(&call.destination, &tried);
        if took > SLOW_CALL {
            if tried.iter().any(|(message, _)| message.is_resent()) {
                self.resend_at = Instant::now() + took;
            }
            self.slow
                .insert(call.destination, Instant::now() + SLOW_FOR);
        } else {
            self.slow.remove(&call.destination);
        }
        tried
    }

    /// Returns the due messages that a round must not read, because they would crowd out the others.
    pub(super) fn due_filter(&self) -> DueFilter {
        let mut probed = self.rests.to_probe();
        probed.retain(|name| !self.is_late(name));
        DueFilter {
            skipped: Vec::from_iter(self.late.iter().map(|call| call.destination.clone())),
            rationed: self.rests.rationed(),
            probed,
        }
    }

    /// Returns `true` if nothing can be sent until a late call returns.
    pub(super) const fn is_saturated(&self) -> bool {
        self.late.len() >= MAX_LATE_CALLS
    }

    fn is_late(&self, destination: &str) -> bool {
        self.is_saturated() || self.late.iter().any(|call| call.destination == destination)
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
            let (call, returned) = first_to_return(&mut self.late).await;
            self.late_results = self.finish(call, returned);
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

/// Waits until one of the calls returns, and removes it. There must be at least one. Cancel safe.
async fn first_to_return(calls: &mut Vec<Call>) -> (Call, Result<Returned, JoinError>) {
    let (returned, position, _) = select_all(calls.iter_mut().map(|call| &mut call.task)).await;
    (calls.swap_remove(position), returned)
}

/// Returns a queue for each key, and one for each message without a key. Resent messages have their own queues, so
/// that they and the new ones do not wait for each other.
fn queues(messages: Vec<OutboxMessage>) -> Vec<VecDeque<OutboxMessage>> {
    let (mut queues, mut of_key) = (Vec::new(), HashMap::new());
    for message in messages {
        let (new, key) = (queues.len(), message.key.clone());
        let key = key.map(|key| (key, message.is_resent()));
        let queue = key.map_or(new, |key| *of_key.entry(key).or_insert(new));
        if queue == new {
            queues.push(VecDeque::new());
        }
        queues[queue].push_back(message);
    }
    queues
}

/// Returns a result for every message, even if the publisher panics or hangs. None of them may be malformed.
async fn call(
    publisher: Arc<dyn Publisher>,
    traces: Traces,
    destination: String,
    messages: Vec<OutboxMessage>,
) -> Vec<Attempt> {
    let readable = messages.iter().filter_map(OutboxMessage::to_published);
    let mut envelopes = Vec::from_iter(readable);
    // Brokers expire messages by this time, so the time in the outbox must not count.
    let now = Some(SystemTime::now());
    envelopes
        .iter_mut()
        .for_each(|envelope| envelope.published_at = now);

    let mut spans = Vec::new();
    let publishing = AssertUnwindSafe(async {
        for envelope in &mut envelopes {
            spans.extend(traces.send(publisher.system(), &destination, envelope));
        }
        publish(&*publisher, &destination, &envelopes).await
    });
    let results = timeout(CALL_TIMEOUT, publishing.catch_unwind()).await;
    let mut results = results.into_iter().flatten().flatten();
    let mut spans = spans.into_iter();
    let no_result = || PublishError::Failed {
        destination: destination.clone(),
        source: format!("the publisher panicked, or did not return within {CALL_TIMEOUT:?}").into(),
    };
    Vec::from_iter(messages.into_iter().map(|message| {
        let result = results.next().unwrap_or_else(|| Err(no_result()));
        if let Some(span) = spans.next() {
            record_error(&span, result.as_ref().err().map(error_type));
        }
        (message, result)
    }))
}

const fn error_type(error: &PublishError) -> &'static str {
    match error {
        PublishError::Unroutable { .. } => "unroutable",
        PublishError::Rejected { .. } => "rejected",
        PublishError::Invalid { .. } => "invalid",
        _ => "failed",
    }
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
