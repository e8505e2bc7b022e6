//! The consumer that a source declares.

use std::num::NonZeroU32;
use std::time::Duration;

use serde_json::{Value, json};

/// JetStream's default.
pub(super) const ACK_WAIT: Duration = Duration::from_secs(30);

/// A durable pull consumer that the source creates if it is missing.
///
/// An existing consumer is never changed. It must match every setting given here, or the source does not open; other
/// settings are not compared.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsumerDeclaration {
    filters: Vec<String>,
    deliver_from: Option<DeliverFrom>,
    ack_wait: Option<Duration>,
    max_ack_pending: Option<u32>,
    max_deliver: Option<NonZeroU32>,
}

/// Where in the stream a new consumer begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeliverFrom {
    /// With the oldest message that the stream has.
    First,
    /// With what is published after the consumer was made.
    New,
    /// With the message of this sequence number.
    Sequence(u64),
}

impl ConsumerDeclaration {
    /// A consumer of all messages of its stream, from the oldest on, with an explicit ack for each, which it delivers until
    /// they are acked.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes only messages of this subject, which may have wildcards. Several filters must not overlap, and need a server
    /// from 2.10 on.
    #[must_use]
    pub fn filter(mut self, subject: impl Into<String>) -> Self {
        self.filters.push(subject.into());
        self
    }

    /// Where it begins. The default is the oldest message.
    #[must_use]
    pub const fn deliver_from(mut self, from: DeliverFrom) -> Self {
        self.deliver_from = Some(from);
        self
    }

    /// How long the server waits for an ack, or a sign that work goes on, before it delivers the message again. The default
    /// is 30 seconds. After a crash it is the time for which a message waits.
    #[must_use]
    pub const fn ack_wait(mut self, wait: Duration) -> Self {
        self.ack_wait = Some(wait);
        self
    }

    /// How many messages may be unacked at a time, in all processes together; the server delivers nothing more until some
    /// are acked. It counts those that wait for a delayed retry. The default is 1000.
    #[must_use]
    pub const fn max_ack_pending(mut self, messages: u32) -> Self {
        self.max_ack_pending = Some(messages);
        self
    }

    /// How often the server delivers a message. Unlimited by default, which is best: a message that reaches the limit
    /// stays in the stream and is silently never delivered again.
    #[must_use]
    pub const fn max_deliver(mut self, deliveries: NonZeroU32) -> Self {
        self.max_deliver = Some(deliveries);
        self
    }

    /// Checks `ack_wait`, from which the source derives its timers. The server validates the other settings.
    pub(super) fn problem(&self, consumer: &str) -> Option<String> {
        let wait = self.ack_wait?;
        (wait.is_zero() || wait > Duration::from_hours(30 * 24)).then(|| {
            format!("the `ack_wait` of the consumer `{consumer}` is {wait:?}; it must be above zero and at most 30 days")
        })
    }

    pub(super) fn ack_wait_or_default(&self) -> Duration {
        self.ack_wait.unwrap_or(ACK_WAIT)
    }

    /// The declaration as JetStream's JSON.
    pub(super) fn config(&self, consumer: &str) -> Value {
        let mut config = json!({
            "durable_name": consumer,
            "ack_policy": "explicit",
            "replay_policy": "instant",
            "ack_wait": nanoseconds(self.ack_wait_or_default()),
            "max_deliver": self.max_deliver.map_or(-1, |limit| i64::from(limit.get())),
            "deliver_policy": "all",
        });
        if let Some(limit) = self.max_ack_pending {
            config["max_ack_pending"] = limit.into();
        }
        match self.deliver_from {
            None | Some(DeliverFrom::First) => {}
            Some(DeliverFrom::New) => config["deliver_policy"] = "new".into(),
            Some(DeliverFrom::Sequence(first)) => {
                config["deliver_policy"] = "by_start_sequence".into();
                config["opt_start_seq"] = first.into();
            }
        }
        match self.filters.as_slice() {
            [] => {}
            [one] => config["filter_subject"] = one.as_str().into(),
            many => config["filter_subjects"] = json!(many),
        }
        config
    }

    /// How an existing consumer differs from the declaration.
    pub(super) fn differences(&self, found: &Value) -> Vec<String> {
        let declared = self.config("");
        let stated = [
            ("ack_wait", self.ack_wait.is_some()),
            ("max_ack_pending", self.max_ack_pending.is_some()),
            ("max_deliver", self.max_deliver.is_some()),
            ("deliver_policy", self.deliver_from.is_some()),
            (
                "opt_start_seq",
                matches!(self.deliver_from, Some(DeliverFrom::Sequence(_))),
            ),
            ("filter_subject", self.filters.len() == 1),
            ("filter_subjects", self.filters.len() > 1),
        ];
        let stated = stated.into_iter().filter(|(_, is_stated)| *is_stated);
        stated
            .filter(|(name, _)| found[name] != declared[name])
            .map(|(name, _)| format!("its `{name}` is {} and not {}", found[name], declared[name]))
            .collect()
    }
}

pub(super) fn nanoseconds(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_sent_in_nanoseconds() {
        let declaration = ConsumerDeclaration::new().ack_wait(Duration::from_secs(20));
        let config = declaration.config("billing");
        assert_eq!(config["ack_wait"].to_string(), "20000000000");
        assert_eq!(config["max_deliver"], -1);
        assert_eq!(config["ack_policy"], "explicit");
        assert_eq!(config["durable_name"], "billing");
        assert_eq!(
            ConsumerDeclaration::new().config("billing")["ack_wait"],
            30_000_000_000_u64
        );
    }

    #[test]
    fn filters_are_one_subject_or_a_list() {
        let one = ConsumerDeclaration::new().filter("a.*");
        assert_eq!(one.config("c")["filter_subject"], "a.*");
        let two = one.filter("b.>").config("c");
        assert_eq!(two["filter_subjects"], json!(["a.*", "b.>"]));
        assert!(two.get("filter_subject").is_none());
    }
}
