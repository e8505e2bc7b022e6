//! The consumer that a source declares.

use std::time::Duration;

use serde_json::{Value, json};

/// JetStream's default.
pub(super) const ACK_WAIT: Duration = Duration::from_secs(30);

/// The settings of a durable pull consumer that a source creates if it is missing.
///
/// Pass it to [`JetStreamSource::declare`](crate::brokers::nats::JetStreamSource::declare). The source never changes an
/// existing consumer, and fails to open if that consumer differs from a setting given here. The
/// [filters](Self::filter) are compared even if you give none. Other settings are not compared.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::nats::{ConsumerDeclaration, Nats};
///
/// let declaration = ConsumerDeclaration::new().filter("orders.placed");
/// let orders = Nats::new("nats://localhost").consumer("ORDERS", "billing").declare(declaration);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsumerDeclaration {
    filters: Vec<String>,
    deliver_from: Option<DeliverFrom>,
    ack_wait: Option<Duration>,
    max_ack_pending: Option<u32>,
}

/// The position in the stream at which a new consumer starts.
///
/// See [`ConsumerDeclaration::deliver_from`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::nats::{ConsumerDeclaration, DeliverFrom};
/// let declaration = ConsumerDeclaration::new().deliver_from(DeliverFrom::Sequence(1000));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeliverFrom {
    /// Starts with the oldest message in the stream.
    First,
    /// Starts with the first message that is published after the consumer is created.
    New,
    /// Starts with the message that has this sequence number.
    Sequence(u64),
}

impl ConsumerDeclaration {
    /// Creates a declaration with the default settings.
    ///
    /// The consumer receives every message in its stream, starting with the oldest. It uses explicit acks, and the
    /// server redelivers each message until it is acked.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a subject filter, which may contain wildcards. By default, the consumer receives all subjects.
    ///
    /// Multiple filters must not overlap, and require NATS 2.10 or later.
    ///
    /// An existing consumer must have the same filters, in any order. Only `>` counts as none, because the stream can
    /// gain subjects. To add, change or remove one, see [Changing a filter](crate::guide::jetstream#changing-a-filter).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::ConsumerDeclaration;
    /// let declaration = ConsumerDeclaration::new().filter("orders.*").filter("refunds.>");
    /// ```
    #[must_use]
    pub fn filter(mut self, subject: impl Into<String>) -> Self {
        self.filters.push(subject.into());
        self
    }

    /// Sets where in the stream the consumer starts. Defaults to the oldest message.
    ///
    /// An existing consumer keeps its position, so removing this call does not bring the messages that it skipped.
    ///
    /// With a later position, a running source does not recreate a consumer that disappears, because that could skip
    /// messages. It stays down and reports the reason. If the stream is recreated, its sequence numbers start again, so
    /// remove a [`DeliverFrom::Sequence`] before the next start.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::{ConsumerDeclaration, DeliverFrom};
    /// let declaration = ConsumerDeclaration::new().deliver_from(DeliverFrom::New);
    /// ```
    #[must_use]
    pub const fn deliver_from(mut self, from: DeliverFrom) -> Self {
        self.deliver_from = Some(from);
        self
    }

    /// Sets how long the server waits for an ack or an extension before it redelivers a message.
    ///
    /// This is also how long the messages of a crashed process wait for redelivery. Defaults to 30 seconds. It must be
    /// greater than zero and at most 30 days.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::ConsumerDeclaration;
    /// let declaration = ConsumerDeclaration::new().ack_wait(std::time::Duration::from_secs(10));
    /// ```
    #[must_use]
    pub const fn ack_wait(mut self, wait: Duration) -> Self {
        self.ack_wait = Some(wait);
        self
    }

    /// Sets how many messages may be unacked at a time, across all processes.
    ///
    /// At this limit, the server delivers no new messages. It must be at least
    /// [the source's prefetch](crate::SourceConfig::prefetch), and must be 1 to
    /// [keep the order](crate::guide::ordering#sources-that-keep-the-order). Defaults to the server's default of 1000.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::ConsumerDeclaration;
    /// let declaration = ConsumerDeclaration::new().max_ack_pending(5000);
    /// ```
    #[must_use]
    pub const fn max_ack_pending(mut self, messages: u32) -> Self {
        self.max_ack_pending = Some(messages);
        self
    }

    /// Checks `ack_wait`, from which the source derives its timers. The server validates the other settings.
    pub(super) fn problem(&self, consumer: &str) -> Option<String> {
        let wait = self.ack_wait?;
        (wait.is_zero() || wait > Duration::from_hours(30 * 24)).then(|| {
            format!(
                "the `ack_wait` of the consumer `{consumer}` is {wait:?}; it must be above zero and at most 30 days"
            )
        })
    }

    pub(super) fn ack_wait_or_default(&self) -> Duration {
        self.ack_wait.unwrap_or(ACK_WAIT)
    }

    /// Returns `true` if a new consumer starts after the oldest message.
    pub(super) fn skips_messages(&self) -> bool {
        self.deliver_from
            .is_some_and(|from| from != DeliverFrom::First)
    }

    /// Returns the declaration in JetStream's JSON format.
    pub(super) fn config(&self, consumer: &str) -> Value {
        let mut config = json!({
            "durable_name": consumer,
            "ack_policy": "explicit",
            "replay_policy": "instant",
            "ack_wait": nanoseconds(self.ack_wait_or_default()),
            "max_deliver": -1,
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

    /// Describes how an existing consumer differs from the declaration, apart from its filters.
    pub(super) fn differences(&self, found: &Value) -> Vec<String> {
        let declared = self.config("");
        let stated = [
            ("ack_wait", self.ack_wait.is_some()),
            ("max_ack_pending", self.max_ack_pending.is_some()),
            ("deliver_policy", self.deliver_from.is_some()),
            (
                "opt_start_seq",
                matches!(self.deliver_from, Some(DeliverFrom::Sequence(_))),
            ),
        ];
        let stated = stated.into_iter().filter(|(_, is_stated)| *is_stated);
        stated
            .filter(|(name, _)| found[name] != declared[name])
            .map(|(name, _)| {
                format!(
                    "its `{name}` is {} instead of {}",
                    found[name], declared[name]
                )
            })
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
