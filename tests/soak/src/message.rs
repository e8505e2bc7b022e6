//! The published messages and their expected outcomes.

use std::time::Duration;

use fastrand::Rng;
use inbox_guarantees::OrderPlaced;
use inbox_runtime::{Envelope, HandlerError};
use serde::{Deserialize, Serialize};

/// The number of accounts per consumer. It is small, so that messages contend for rows.
pub(crate) const ACCOUNTS: usize = 20;

/// The message type that the handlers accept.
pub(crate) const TASK: &str = "Task";

/// The error of [`Action::NeedsReplay`].
pub(crate) const NEEDS_REPLAY: &str = "needs a replay";

/// A consumer and a message name. The consumer is "" if no handler accepts the message.
pub(crate) type Key = (String, String);

/// A queue and its consumers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place {
    /// The source's name, which is also the prefix of its message ids.
    pub(crate) name: &'static str,
    pub(crate) consumers: &'static [&'static str],
    /// Whether the handler takes batches, which have no attempt number.
    pub(crate) in_batches: bool,
}

impl Place {
    const fn new(name: &'static str, consumers: &'static [&'static str]) -> Self {
        Self {
            name,
            consumers,
            in_batches: false,
        }
    }
}

/// One queue for each dispatch mode, and the neighbor's.
pub(crate) const PLACES: [Place; 11] = [
    // Two consumers share each delivery.
    Place::new("orders", &["billing", "audit"]),
    // Each message has its own transaction.
    Place::new("refunds", &["refunding"]),
    // Shared transactions, ordered by account.
    Place::new("payments", &["bookkeeping"]),
    // Shared transactions, unordered.
    Place::new("readings", &["metering"]),
    Place {
        in_batches: true,
        ..Place::new("events", &["statistics"])
    },
    // A second inbox in the same process.
    Place::new("transfers", &["clearing"]),
    // Some messages crash the process. The handler has few attempts, to limit the number of crashes.
    Place::new("perils", &["peril"]),
    // The handler calls a dependency, and has the default retry policy.
    Place::new(PARCELS, &["shipping"]),
    // Stored for one consumer, inline for the other.
    Place::new("invoices", &["printing", "filing"]),
    // Stored, and ordered by account.
    Place::new("postings", &[IN_ORDER]),
    // The same source name and message ids as the first queue, but other messages. The handlers accept every type.
    Place::new("orders", &["archiving", "indexing"]),
];

/// The index of the queue that belongs to the neighbor: another service that uses the same tables.
pub(crate) const NEIGHBOR: usize = PLACES.len() - 1;

/// Returns the consumers of both services.
pub(crate) fn consumers() -> impl Iterator<Item = &'static str> {
    PLACES.iter().flat_map(|place| place.consumers).copied()
}

/// The consumer that must preserve order through all faults.
pub(crate) const IN_ORDER: &str = "posting";

/// The queue whose messages fail only while the dependency is unavailable.
pub(crate) const PARCELS: &str = "parcels";

/// The queue whose messages may crash the process.
const PERILS: &str = "perils";

/// What a handler does in addition to writing its ledger row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    Book,
    /// Writes the row in a savepoint, rolls that back, and writes it again.
    Undo,
    Slow {
        ms: u64,
    },
    /// Fails the first `attempts` attempts.
    FailFirst {
        attempts: u32,
        retry_after_ms: Option<u64>,
    },
    /// Fails with this probability.
    Sometimes {
        percent: u8,
    },
    Fail,
    Reject,
    /// Rejects the message until the operator has replayed it.
    NeedsReplay,
    Panic,
    /// Crashes the process.
    Kill,
}

impl Action {
    /// Runs before the ledger row is written.
    pub(crate) async fn begin(self) {
        if let Self::Slow { ms } = self {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
    }

    /// Runs after the ledger row is written, so a failure must roll it back. `attempt` is `None` in a batch.
    pub(crate) fn end(self, attempt: Option<u32>) -> Result<(), HandlerError> {
        match self {
            Self::Book | Self::Undo | Self::NeedsReplay | Self::Slow { .. } => Ok(()),
            Self::FailFirst { attempts, .. } if attempt.is_none_or(|now| now > attempts) => Ok(()),
            Self::FailFirst {
                retry_after_ms: Some(ms),
                ..
            } => Err(HandlerError::retry_after(
                Duration::from_millis(ms),
                "not yet",
            )),
            Self::FailFirst { .. } => Err("fails at first".into()),
            Self::Sometimes { percent } if fastrand::u8(..100) >= percent => Ok(()),
            Self::Sometimes { .. } => Err("fails sometimes".into()),
            Self::Fail => Err("fails always".into()),
            Self::Reject => Err(HandlerError::reject("not for us")),
            Self::Panic => panic!("a handler that panics"),
            Self::Kill => std::process::abort(),
        }
    }
}

/// The payload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Task {
    /// Identifies the message in the test, even if it has no message id.
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) order: OrderPlaced,
    pub(crate) action: Action,
}

impl Task {
    /// Returns the ledger entry that `consumer` writes.
    pub(crate) fn booking(&self, consumer: &str) -> OrderPlaced {
        OrderPlaced {
            account: account(consumer, &self.order.account),
            amount: self.order.amount,
        }
    }
}

/// Prefixes an account with the consumer, so that each consumer's rows can be checked separately.
pub(crate) fn account(consumer: &str, account: &str) -> String {
    format!("{consumer}/{account}")
}

pub(crate) fn account_name(number: usize) -> String {
    format!("acc-{number}")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Good,
    /// The payload cannot be decoded.
    Broken,
    NoId,
    /// No handler accepts its type.
    UnknownType,
}

/// The expected outcome of a message for one consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    Processed,
    /// Dead-lettered for this reason.
    Dead(&'static str),
    /// Either processed, or dead-lettered for this reason.
    ProcessedOr(&'static str),
}

/// A message, which is identical each time it is published.
#[derive(Debug, Clone)]
pub(crate) struct Message {
    /// Its index in [`PLACES`].
    pub(crate) place: usize,
    form: Form,
    pub(crate) task: Task,
}

impl Message {
    /// Generates a random message for `PLACES[index]` with this sequence number.
    pub(crate) fn random(rng: &mut Rng, index: usize, number: usize, killers: bool) -> Self {
        let place = PLACES[index];
        let kills = rng.u32(..100) < 3 && place.name == PERILS && killers;
        let (form, action) = match rng.u32(..1000) {
            _ if kills => (Form::Good, Action::Kill),
            // Harmless messages that share the queue with those that crash.
            _ if place.name == PERILS => (Form::Good, Action::Book),
            _ if place.name == PARCELS => (Form::Good, Action::Book),
            0..40 => (
                Form::Good,
                Action::FailFirst {
                    attempts: rng.u32(1..=2),
                    retry_after_ms: rng.bool().then(|| rng.u64(100..2_000)),
                },
            ),
            40..80 => (Form::Good, Action::Sometimes { percent: 50 }),
            80..100 => (Form::Good, Action::Fail),
            100..115 => (Form::Good, Action::Reject),
            115..125 => (Form::Good, Action::Panic),
            125..185 => (Form::Good, Action::Undo),
            185..200 => (
                Form::Good,
                Action::Slow {
                    ms: rng.u64(50..500),
                },
            ),
            200..215 => (Form::Broken, Action::Book),
            215..225 => (Form::NoId, Action::Book),
            225..235 => (Form::UnknownType, Action::Book),
            235..285 => (Form::Good, Action::NeedsReplay),
            _ => (Form::Good, Action::Book),
        };
        let action = match action {
            Action::FailFirst { .. } if place.in_batches => Action::Sometimes { percent: 50 },
            action => action,
        };
        Self {
            place: index,
            form,
            task: Task {
                name: format!("{}-{number}", place.name),
                order: OrderPlaced {
                    account: account_name(rng.usize(..ACCOUNTS)),
                    amount: rng.i64(1..1000),
                },
                action,
            },
        }
    }

    pub(crate) fn envelope(&self) -> Envelope {
        let payload = match self.form {
            Form::Broken => serde_json::json!({ "name": self.task.name }).to_string(),
            _ => serde_json::to_string(&self.task).expect("failed to serialize a task"),
        };
        let envelope = Envelope::new(payload);
        let envelope = match self.form {
            Form::UnknownType => envelope.message_type("Rumour"),
            _ => envelope.message_type(TASK),
        };
        match self.form {
            Form::NoId => envelope,
            _ => envelope.id(&self.task.name),
        }
    }

    /// Returns the expected outcome for each consumer.
    pub(crate) fn expected(&self) -> impl Iterator<Item = (Key, Expected)> {
        let nobody: &'static [&'static str] = &[""];
        let (consumers, expected) = match (self.form, self.task.action) {
            (Form::UnknownType, _) if self.place == NEIGHBOR => {
                (self.consumers(), Expected::Processed)
            }
            (Form::UnknownType, _) => (nobody, Expected::Dead("unknown_type")),
            (Form::NoId, _) => (self.consumers(), Expected::Dead("invalid_id")),
            (Form::Broken, _) if self.consumers() == [IN_ORDER] => {
                (self.consumers(), Expected::Dead("no_ordering_key"))
            }
            (Form::Broken, _) => (self.consumers(), Expected::Dead("undecodable")),
            (Form::Good, Action::Fail | Action::Panic | Action::Kill) => {
                (self.consumers(), Expected::Dead("attempts_exhausted"))
            }
            (Form::Good, Action::Reject) => (self.consumers(), Expected::Dead("rejected")),
            (Form::Good, Action::NeedsReplay) => {
                (self.consumers(), Expected::ProcessedOr("rejected"))
            }
            (Form::Good, Action::Sometimes { .. }) => (
                self.consumers(),
                Expected::ProcessedOr("attempts_exhausted"),
            ),
            (Form::Good, _) => (self.consumers(), Expected::Processed),
        };
        let key = |consumer: &str| (consumer.to_owned(), self.task.name.clone());
        consumers
            .iter()
            .map(move |consumer| (key(consumer), expected))
    }

    const fn consumers(&self) -> &'static [&'static str] {
        PLACES[self.place].consumers
    }
}
