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

use crate::db::Unsent;

/// How long a round waits for a wave, which is the first message of each line, and for how long it begins new ones.
const PATIENCE: Duration = Duration::from_secs(1);

/// How long a call may take. Publishers give up sooner by themselves, and say why.
const CALL_LIMIT: Duration = Duration::from_secs(10 * 60);

/// With so many late calls it is the broker that does not answer, and nothing more is sent.
const MOST_LATE: usize = 64;

/// For how long other relays leave a message to its late call. After a crash that is how long it waits.
const LEFT_TO_ITS_CALL: Duration = Duration::from_secs(10);

/// A message, and what the publisher answered.
pub(super) type Tried = (Unsent, Result<(), PublishError>);

/// What became of the messages of a round.
#[derive(Default)]
pub(super) struct Sending {
    pub(super) tried: Vec<Tried>,
    /// Rows without an answer, and when to look at them again.
    pub(super) postponed: Vec<(i64, Duration)>,
}

/// If it is dropped, its calls are, and their messages are sent again.
pub(super) struct Sender {
    publisher: Arc<dyn Publisher>,
    /// One for each destination at most.
    late: Vec<Call>,
    answered: Vec<Tried>,
}

struct Call {
    destination: String,
    rows: Vec<i64>,
    task: AbortOnDropHandle<Vec<Tried>>,
}

impl Sender {
    pub(super) const fn new(publisher: Arc<dyn Publisher>) -> Self {
        Self {
            publisher,
            late: Vec::new(),
            answered: Vec::new(),
        }
    }

    /// Leaves out what is behind a message that has failed or is postponed.
    pub(super) async fn send(&mut self, messages: Vec<Unsent>) -> Sending {
        let (began, mut lines, mut sending) = (Instant::now(), lines(messages), Sending::default());
        while !lines.is_empty() && began.elapsed() < PATIENCE {
            let (mut wave, mut behind) = (HashMap::<_, Vec<_>>::new(), HashMap::new());
            for mut line in std::mem::take(&mut lines) {
                let Some(first) = line.pop_front() else {
                    continue;
                };
                if self.is_late(&first.destination) {
                    sending.postponed.push((first.row, PATIENCE));
                } else {
                    behind.insert(first.row, line);
                    wave.entry(first.destination.clone())
                        .or_default()
                        .push(first);
                }
            }
            for (message, answer) in self.send_wave(wave, &mut sending.postponed).await {
                let rest = behind.remove(&message.row);
                lines.extend(rest.filter(|rest| answer.is_ok() && !rest.is_empty()));
                sending.tried.push((message, answer));
            }
        }
        // What it had no time for lines up, so that a slow key is out of the way of new messages.
        let next = lines.iter().filter_map(VecDeque::front);
        sending
            .postponed
            .extend(next.map(|message| (message.row, Duration::ZERO)));
        sending
    }

    /// Calls all destinations at once.
    async fn send_wave(
        &mut self,
        wave: HashMap<String, Vec<Unsent>>,
        postponed: &mut Vec<(i64, Duration)>,
    ) -> Vec<Tried> {
        let calls = Vec::from_iter(wave.into_iter().map(|(destination, messages)| {
            let rows = Vec::from_iter(messages.iter().map(|message| message.row));
            let call = call(Arc::clone(&self.publisher), destination.clone(), messages);
            Call {
                destination,
                rows,
                task: AbortOnDropHandle::new(tokio::spawn(call)),
            }
        }));
        let (deadline, mut tried) = (Instant::now() + PATIENCE, Vec::new());
        for mut call in calls {
            if let Ok(answers) = timeout_at(deadline, &mut call.task).await {
                tried.extend(answers.unwrap_or_default());
            } else {
                postponed.extend(call.rows.iter().map(|row| (*row, LEFT_TO_ITS_CALL)));
                self.late.push(call);
            }
        }
        tried
    }

    fn is_late(&self, destination: &str) -> bool {
        self.late.len() >= MOST_LATE || self.late.iter().any(|call| call.destination == destination)
    }

    /// Whether no answer is still to come, or to be taken.
    pub(super) const fn is_idle(&self) -> bool {
        self.late.is_empty() && self.answered.is_empty()
    }

    /// Waits until there are [late answers](Self::take_late_answers). May be dropped.
    pub(super) async fn until_answered(&mut self) {
        if self.is_idle() {
            std::future::pending().await
        }
        if self.answered.is_empty() {
            let (answers, position, _) =
                select_all(self.late.iter_mut().map(|call| &mut call.task)).await;
            self.late.swap_remove(position);
            self.answered = answers.unwrap_or_default();
        }
    }

    pub(super) fn take_late_answers(&mut self) -> Vec<Tried> {
        let mut answers = Vec::new();
        while self.until_answered().now_or_never().is_some() {
            answers.append(&mut self.answered);
        }
        answers
    }
}

/// A line for each key, and one for each message without.
fn lines(messages: Vec<Unsent>) -> Vec<VecDeque<Unsent>> {
    let (mut lines, mut of_key) = (Vec::new(), HashMap::new());
    for message in messages {
        let (new, key) = (lines.len(), message.key.clone());
        let line = key.map_or(new, |key| *of_key.entry(key).or_insert(new));
        if line == new {
            lines.push(VecDeque::new());
        }
        lines[line].push_back(message);
    }
    lines
}

/// Has an answer for every message, whatever the publisher does.
async fn call(
    publisher: Arc<dyn Publisher>,
    destination: String,
    messages: Vec<Unsent>,
) -> Vec<Tried> {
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
    let answers = timeout(CALL_LIMIT, publishing.catch_unwind()).await;
    let mut answers = answers.into_iter().flatten().flatten();
    let unanswered = || PublishError::Failed {
        destination: destination.clone(),
        source: format!("the publisher panicked, or gave no answer within {CALL_LIMIT:?}").into(),
    };
    Vec::from_iter(messages.into_iter().map(|message| {
        let answer = match &message.envelope {
            Ok(_) => answers.next().unwrap_or_else(|| Err(unanswered())),
            Err(error) => Err(PublishError::Invalid {
                destination: destination.clone(),
                reason: error.to_string(),
            }),
        };
        (message, answer)
    }))
}

/// Only a message that is alone is blamed: Kafka refuses a whole batch for one record.
async fn publish(
    publisher: &dyn Publisher,
    destination: &str,
    envelopes: &[Envelope],
) -> Vec<Result<(), PublishError>> {
    let mut answers = publisher.publish_all(destination, envelopes).await;
    for (envelope, answer) in envelopes.iter().zip(&mut answers) {
        if envelopes.len() > 1 && matches!(answer, Err(PublishError::Invalid { .. })) {
            *answer = publisher.publish(destination, envelope).await;
        }
    }
    answers
}
