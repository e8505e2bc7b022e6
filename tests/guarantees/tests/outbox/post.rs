//! A publisher that a test can observe, block and make fail.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use inbox_guarantees::eventually;
use inbox_runtime::Envelope;
use inbox_runtime::brokers::{PublishError, Publisher};
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Down,
    Refused,
    Unroutable,
    Invalid,
    /// The message arrives, but its confirm is lost.
    Unconfirmed,
    Panic,
    /// The message arrives, and is confirmed once the post has recovered.
    Hanging,
    /// The message arrives, and is confirmed after a short delay.
    Slow,
}

impl Fault {
    fn at(self, destination: &str) -> PublishError {
        let (destination, reason) = (destination.to_owned(), "not this one".to_owned());
        match self {
            Self::Refused => PublishError::Rejected {
                destination,
                reason,
            },
            Self::Invalid => PublishError::Invalid {
                destination,
                reason,
            },
            Self::Unroutable => PublishError::Unroutable {
                destination,
                reason: "the queue does not exist".to_owned(),
            },
            Self::Down | Self::Unconfirmed | Self::Hanging | Self::Slow => PublishError::Failed {
                destination,
                source: reason.into(),
            },
            Self::Panic => panic!("{reason}"),
        }
    }
}

/// Chooses a fault from a message's name, which is the start of its payload.
type Rule = Box<dyn Fn(&str) -> Option<Fault> + Send>;

#[derive(Clone, Default)]
pub(crate) struct Post(Arc<Mutex<Notes>>);

#[derive(Default)]
struct Notes {
    arrived: Vec<(String, Envelope)>,
    tried: Vec<String>,
    rule: Option<Rule>,
    first_rule: Option<Rule>,
    hold: Option<watch::Receiver<()>>,
}

fn name(envelope: &Envelope) -> String {
    let payload = String::from_utf8_lossy(&envelope.payload);
    payload
        .split(' ')
        .next()
        .unwrap()
        .trim_matches('"')
        .to_owned()
}

impl Post {
    pub(crate) fn fail(&self, rule: impl Fn(&str) -> Option<Fault> + Send + 'static) {
        self.0.lock().unwrap().rule = Some(Box::new(rule));
    }

    pub(crate) fn fail_first_tries(&self, rule: impl Fn(&str) -> Option<Fault> + Send + 'static) {
        self.0.lock().unwrap().first_rule = Some(Box::new(rule));
    }

    pub(crate) fn fail_these(&self, names: &'static [&'static str], fault: Fault) {
        self.fail(move |name| names.contains(&name).then_some(fault));
    }

    pub(crate) fn recover(&self) {
        self.0.lock().unwrap().rule = None;
    }

    /// Withholds confirms until the result is dropped.
    pub(crate) fn hold(&self) -> watch::Sender<()> {
        let (hold, held) = watch::channel(());
        self.0.lock().unwrap().hold = Some(held);
        hold
    }

    /// Returns all messages with their destinations, including duplicates.
    pub(crate) fn arrived(&self) -> Vec<(String, Envelope)> {
        self.0.lock().unwrap().arrived.clone()
    }

    /// Returns the names of the messages, deduplicated by id as an inbox would.
    pub(crate) fn names(&self) -> Vec<String> {
        let (arrived, mut ids) = (self.arrived(), HashSet::new());
        let firsts = arrived.iter().filter(|(_, one)| ids.insert(one.id.clone()));
        firsts.map(|(_, one)| name(one)).collect()
    }

    pub(crate) fn tries(&self, name: &str) -> usize {
        let notes = self.0.lock().unwrap();
        notes.tried.iter().filter(|tried| *tried == name).count()
    }

    pub(crate) async fn until_tried(&self, name: &str, times: usize) {
        eventually(&format!("{name} was tried {times} times"), || async {
            self.tries(name) >= times
        })
        .await;
    }

    /// Waits until exactly these messages have arrived, in this order within each key.
    pub(crate) async fn expect(&self, names: &[impl AsRef<str>]) {
        eventually(&format!("{} have arrived", names.len()), || async {
            self.names().len() >= names.len()
        })
        .await;
        let (mut arrived, mut expected) = (
            self.names(),
            Vec::from_iter(names.iter().map(|name| name.as_ref().to_owned())),
        );
        for names in [&mut arrived, &mut expected] {
            names.sort_by_key(|name| name.split('-').next().map(str::to_owned));
        }
        assert_eq!(arrived, expected);
    }
}

#[async_trait]
impl Publisher for Post {
    fn check(&self, destination: &str, _: &Envelope) -> Result<(), PublishError> {
        match destination {
            "impossible" => Err(Fault::Invalid.at(destination)),
            _ => Ok(()),
        }
    }

    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let (fault, hold) = {
            let (notes, name) = (&mut *self.0.lock().unwrap(), name(envelope));
            let first_rule = notes
                .first_rule
                .as_ref()
                .filter(|_| !notes.tried.contains(&name));
            let fault = first_rule
                .or(notes.rule.as_ref())
                .and_then(|rule| rule(&name));
            if matches!(
                fault,
                None | Some(Fault::Unconfirmed | Fault::Hanging | Fault::Slow)
            ) {
                notes
                    .arrived
                    .push((destination.to_owned(), envelope.clone()));
            }
            notes.tried.push(name);
            (fault, notes.hold.clone())
        };
        if fault == Some(Fault::Slow) {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            return Ok(());
        }
        if fault == Some(Fault::Hanging) {
            let has_recovered = || self.0.lock().unwrap().rule.is_none();
            eventually("the post recovers", || async { has_recovered() }).await;
            return Ok(());
        }
        if let Some(mut held) = hold {
            let _dropped = held.changed().await;
        }
        fault.map_or(Ok(()), |fault| Err(fault.at(destination)))
    }

    /// Uses the worst possible order. As on Kafka, one invalid message fails its whole batch.
    async fn publish_all(
        &self,
        destination: &str,
        envelopes: &[Envelope],
    ) -> Vec<Result<(), PublishError>> {
        let must_fail = {
            let notes = self.0.lock().unwrap();
            let faults = envelopes.iter().map(|one| notes.rule.as_ref()?(&name(one)));
            envelopes.len() > 1 && faults.flatten().any(|fault| fault == Fault::Invalid)
        };
        let mut answers = Vec::new();
        for envelope in envelopes.iter().rev() {
            answers.push(match must_fail {
                true => Err(Fault::Invalid.at(destination)),
                false => self.publish(destination, envelope).await,
            });
        }
        answers.reverse();
        answers
    }
}
