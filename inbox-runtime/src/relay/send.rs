//! Sends the messages of a round, each after the one before it in its key was confirmed.

use std::collections::{HashMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use inbox_core::{Envelope, FailureText, Fate, OnDeadLetter, PublishError, Publisher, Unsent};

use crate::model::RelayPolicy;

/// How many messages are unconfirmed at a time.
const WAVE: usize = 128;

/// After so long no further wave begins, so that what was confirmed is recorded.
const ROUND: Duration = Duration::from_secs(1);

/// How long a wave may take. Publishers give up sooner by themselves, and say why.
pub(super) const WAVE_LIMIT: Duration = Duration::from_secs(45);

const FIRST_DELAY: Duration = Duration::from_millis(200);
const LONGEST_DELAY: Duration = Duration::from_secs(10);

/// A message that was tried, and what the publisher answered.
pub(super) type Tried<'m> = (&'m Unsent, Result<(), PublishError>);

/// Answers for the messages that it has tried. If this is dropped, they are sent again.
pub(super) async fn send<'m>(publisher: &dyn Publisher, messages: &'m [Unsent]) -> Vec<Tried<'m>> {
    let (began, mut lines, mut tried) = (Instant::now(), lines(messages), Vec::new());
    while !lines.is_empty() && began.elapsed() < ROUND {
        let mut wave = Vec::from_iter(lines.drain(..lines.len().min(WAVE)));
        let firsts = Vec::from_iter(wave.iter_mut().filter_map(VecDeque::pop_front));
        let answers = send_wave(publisher, &firsts).await;
        for ((message, answer), rest) in firsts.into_iter().zip(answers).zip(wave) {
            if answer.is_ok() && !rest.is_empty() {
                lines.push_back(rest);
            }
            tried.push((message, answer));
        }
    }
    tried
}

/// A line for each key, and one for each message without.
fn lines(messages: &[Unsent]) -> VecDeque<VecDeque<&Unsent>> {
    let (mut lines, mut of_key) = (VecDeque::new(), HashMap::new());
    for message in messages {
        let new = lines.len();
        let line = message
            .key
            .as_ref()
            .map_or(new, |key| *of_key.entry(key).or_insert(new));
        if line == new {
            lines.push_back(VecDeque::new());
        }
        lines[line].push_back(message);
    }
    lines
}

/// Sends to all destinations at once, and answers in the order of `messages`.
async fn send_wave(
    publisher: &dyn Publisher,
    messages: &[&Unsent],
) -> Vec<Result<(), PublishError>> {
    let mut answers = Vec::from_iter(messages.iter().map(|_| None));
    let mut calls = HashMap::<_, Vec<_>>::new();
    for (message, answer) in messages.iter().zip(&mut answers) {
        let destination = &message.destination;
        match &message.envelope {
            Ok(envelope) => calls
                .entry(destination)
                .or_default()
                .push((envelope, answer)),
            Err(error) => {
                let (destination, reason) = (destination.clone(), error.to_string());
                *answer = Some(Err(PublishError::Invalid {
                    destination,
                    reason,
                }));
            }
        }
    }
    let calls = calls.into_iter().map(|(destination, call)| {
        AssertUnwindSafe(send_to(publisher, destination, call)).catch_unwind()
    });
    let _ = tokio::time::timeout(WAVE_LIMIT, join_all(calls)).await;
    let unanswered = |message: &Unsent| PublishError::Failed {
        destination: message.destination.clone(),
        source: format!("the publisher panicked, or gave no answer within {WAVE_LIMIT:?}").into(),
    };
    let answers = answers.into_iter().zip(messages);
    Vec::from_iter(
        answers.map(|(answer, message)| answer.unwrap_or_else(|| Err(unanswered(message)))),
    )
}

/// Fills in the answers as they come.
async fn send_to(
    publisher: &dyn Publisher,
    destination: &str,
    call: Vec<(&Envelope, &mut Option<Result<(), PublishError>>)>,
) {
    // Brokers expire messages by this time, so the time in the outbox must not count.
    let now = Some(std::time::SystemTime::now());
    let (mut envelopes, slots): (Vec<_>, Vec<_>) = call
        .into_iter()
        .map(|(envelope, slot)| (envelope.clone(), slot))
        .unzip();
    envelopes
        .iter_mut()
        .for_each(|envelope| envelope.published_at = now);
    let answers = publisher.publish_all(destination, &envelopes).await;
    let mut suspects = Vec::new();
    for ((envelope, slot), answer) in envelopes.iter().zip(slots).zip(answers) {
        match answer {
            Err(PublishError::Invalid { .. }) if envelopes.len() > 1 => {
                suspects.push((envelope, slot))
            }
            answer => *slot = Some(answer),
        }
    }
    // Only a message that is alone is blamed: Kafka refuses a whole batch for one record.
    for (envelope, slot) in suspects {
        *slot = Some(publisher.publish(destination, envelope).await);
    }
}

/// The table in the documentation of [`RelayPolicy`].
pub(super) fn fate((message, answer): &Tried<'_>, policy: &RelayPolicy) -> Fate {
    let Err(error) = answer else {
        return Fate::Sent;
    };
    let failure = FailureText::of_error(error);
    let is_unroutable = matches!(error, PublishError::Unroutable { .. });
    if matches!(error, PublishError::Invalid { .. })
        || (is_unroutable && message.unroutable_for >= policy.unroutable_for)
    {
        let holds_key = policy.on_dead_letter == OnDeadLetter::Stop;
        return Fate::Dead { failure, holds_key };
    }
    // Without jitter, so that what has failed together is recorded and sent again together.
    let after = FIRST_DELAY.saturating_mul(2_u32.saturating_pow(message.attempts));
    Fate::Retry {
        failure,
        after: after.min(LONGEST_DELAY),
        is_unroutable,
    }
}
