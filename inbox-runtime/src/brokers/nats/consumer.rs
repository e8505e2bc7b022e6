//! A consumer and its stream as the server has them, and the settings that would lose messages.

use std::time::Duration;

use inbox_core::{Capabilities, ConsumerLimits};
use serde_json::Value;

use super::declaration::{ACK_WAIT, ConsumerDeclaration};

#[derive(Debug, Clone)]
pub(super) struct ConsumerInfo {
    stream: Value,
    consumer: Value,
    /// Null if the consumer does not exist yet.
    created: Value,
    /// The server's limit in bytes; 0 if unknown.
    max_payload: u64,
}

impl ConsumerInfo {
    pub(super) const fn new(stream: Value, consumer: Value, max_payload: u64) -> Self {
        Self {
            stream,
            consumer,
            created: Value::Null,
            max_payload,
        }
    }

    pub(super) fn created(self, created: Value) -> Self {
        Self { created, ..self }
    }

    /// Whether a later `CONSUMER.INFO` describes the same consumer with the same settings.
    pub(super) fn is_unchanged(&self, consumer: &Value) -> bool {
        consumer["created"] == self.created && consumer["config"] == self.consumer
    }

    /// The shortest time for which the server waits for an ack; `backoff` overrides `ack_wait`.
    pub(super) fn ack_wait(&self) -> Duration {
        let backoff = self.consumer["backoff"].as_array();
        let backoff = backoff.into_iter().flatten().filter_map(duration);
        let ack_wait = duration(&self.consumer["ack_wait"]).unwrap_or(ACK_WAIT);
        backoff.fold(ack_wait, Duration::min)
    }

    pub(super) fn max_batch(&self) -> Option<usize> {
        positive(&self.consumer["max_batch"]).and_then(|limit| usize::try_from(limit).ok())
    }

    pub(super) fn max_expires(&self) -> Option<Duration> {
        duration(&self.consumer["max_expires"])
    }

    pub(super) fn max_deliver(&self) -> Option<u64> {
        positive(&self.consumer["max_deliver"])
    }

    /// Applies the server's settings to the source's capabilities.
    pub(super) fn refine(
        &self,
        mut capabilities: Capabilities,
        is_extended: bool,
        redelivery_window: Option<Duration>,
    ) -> Capabilities {
        if !is_extended {
            capabilities.settle_window = Some(self.ack_wait());
        }
        if self.max_deliver().is_some() {
            // Each nack would use up a delivery, so retries wait in memory or are parked.
            capabilities.max_delay = None;
        }
        // WorkQueue and Interest streams delete what is acked, so they cannot be replayed.
        if self.stream["retention"] == "limits" {
            let kept = duration(&self.stream["max_age"]).unwrap_or(Duration::MAX);
            let replayed = redelivery_window.unwrap_or(Duration::MAX);
            capabilities.redelivery_window = Some(kept.min(replayed));
        }
        let limits = [
            (self.max_payload > 0).then_some(self.max_payload),
            positive(&self.stream["max_msg_size"]),
        ];
        if let Some(max_bytes) = limits.into_iter().flatten().min() {
            capabilities.max_payload = Some(max_bytes);
        }
        capabilities
    }

    /// The settings by which the stream's owner lets it drop messages early, processed or not.
    pub(super) fn lossy_settings(&self) -> Vec<&'static str> {
        let stream = &self.stream;
        let drops_old = stream["discard"] != "new";
        let has = |limit| positive(&stream[limit]).is_some();
        [
            ("storage", stream["storage"] == "memory"),
            ("max_msgs", has("max_msgs") && drops_old),
            ("max_bytes", has("max_bytes") && drops_old),
            (
                "max_msgs_per_subject",
                has("max_msgs_per_subject") && stream["discard_new_per_subject"] != true,
            ),
        ]
        .into_iter()
        .filter_map(|(setting, discards)| discards.then_some(setting))
        .collect()
    }

    /// When the server forgets what the consumer has acked, if ever.
    pub(super) fn loses_position(&self) -> Option<String> {
        if let Some(idle) = duration(&self.consumer["inactive_threshold"]) {
            return Some(format!(
                "when nobody asks it for {idle:?} (`inactive_threshold`, its own or in the stream's `limits`)"
            ));
        }
        (self.consumer["mem_storage"] == true && self.stream["storage"] != "memory")
            .then(|| "when all its servers restart (`mem_storage`)".to_owned())
    }

    /// The setting by which a consumer that is made anew misses what its predecessor had left.
    fn skip_setting(&self) -> Option<String> {
        match self.consumer["deliver_policy"].as_str() {
            Some(policy @ ("new" | "last" | "last_per_subject")) => {
                Some(format!("its `deliver_policy` {policy}"))
            }
            _ => (self.stream["retention"] == "interest")
                .then(|| "the stream's `retention` interest".to_owned()),
        }
    }

    /// Settings under which messages would be lost or not be delivered.
    pub(super) fn problems(
        &self,
        name: &str,
        declared: Option<&ConsumerDeclaration>,
        limits: &ConsumerLimits,
    ) -> Vec<String> {
        let consumer = &self.consumer;
        let mut problems = Vec::new();
        let mut wrong = |what: String| problems.push(format!("the consumer `{name}` {what}"));
        if consumer["deliver_subject"].is_string() {
            wrong(
                "is a push consumer (`deliver_subject`), which sends without being asked: make a pull consumer, or let the \
                 source make it with `.declare(ConsumerDeclaration::new())` under another name"
                    .to_owned(),
            );
        }
        if !consumer["durable_name"].is_string() {
            wrong(
                "is not durable, so the server forgets what was acked when nobody asks it for a while: make it with a \
                 `durable_name`"
                    .to_owned(),
            );
        } else if let Some(when) = self.loses_position()
            && let Some(setting) = self.skip_setting()
        {
            wrong(format!(
                "forgets its place {when}, and by {setting} what waits is then lost: make it without the former"
            ));
        }
        if consumer["priority_groups"][0].is_string() {
            wrong("serves only members of its `priority_groups`: make it without".to_owned());
        }
        let ack_policy = consumer["ack_policy"].as_str().unwrap_or_default();
        if ack_policy != "explicit" {
            wrong(format!(
                "has the `ack_policy` {ack_policy}, under which messages that are still in flight would count as acked: \
                 make it with `explicit`"
            ));
        }
        if consumer["headers_only"] == true {
            wrong("delivers no payloads (`headers_only`): make it without".to_owned());
        }
        if let Some(limit) = positive(&consumer["max_bytes"]) {
            wrong(format!(
                "limits requests to {limit} bytes (`max_bytes`), so a larger message would be stuck: make it without, and \
                 bound what is in flight by the prefetch"
            ));
        }
        if let Some(limit) = self.max_deliver()
            && limit <= u64::from(limits.max_attempts)
        {
            wrong(format!(
                "delivers a message at most {limit} times (`max_deliver`), but handlers try it up to {} times \
                 (`max_attempts`): what used that up is neither delivered again nor kept as a dead letter; make \
                 `max_deliver` unlimited (-1), or at least well above `max_attempts`",
                limits.max_attempts
            ));
        }
        if let Some(limit) = positive(&consumer["max_ack_pending"])
            && usize::try_from(limit).is_ok_and(|limit| limit < limits.prefetch.get())
        {
            wrong(format!(
                "has at most {limit} messages unacked (`max_ack_pending`), less than the prefetch of {}: raise the one, or \
                 lower the other with `.prefetch(..)`",
                limits.prefetch
            ));
        }
        let differences = declared.map(|declared| declared.differences(consumer));
        for difference in differences.into_iter().flatten() {
            wrong(format!(
                "is there already and not as declared: {difference}; change the declaration, or the consumer with the \
                 tools of NATS"
            ));
        }
        problems
    }
}

fn duration(nanoseconds: &Value) -> Option<Duration> {
    let nanoseconds = nanoseconds.as_u64().filter(|nanoseconds| *nanoseconds > 0);
    nanoseconds.map(Duration::from_nanos)
}

/// A limit; `None`: there is none, which JetStream writes as 0, -1 or nothing.
fn positive(limit: &Value) -> Option<u64> {
    limit.as_u64().filter(|limit| *limit > 0)
}

#[cfg(test)]
mod tests {
    use std::num::{NonZeroU32, NonZeroUsize};

    use serde_json::json;

    use super::*;
    use crate::brokers::nats::declaration::{DeliverFrom, nanoseconds};

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    fn limits() -> ConsumerLimits {
        let prefetch = NonZeroUsize::new(8).unwrap();
        ConsumerLimits::new(prefetch, Duration::from_secs(30), 5)
    }

    /// The consumer of a declaration, as a server reports it, and what else it says of it.
    fn found(declaration: &ConsumerDeclaration, more: &Value) -> ConsumerInfo {
        let mut consumer = declaration.config("billing");
        for (name, value) in more.as_object().into_iter().flatten() {
            consumer[name] = value.clone();
        }
        let stream =
            json!({"retention": "limits", "max_age": nanoseconds(DAY), "max_msg_size": -1});
        ConsumerInfo::new(stream, consumer, 1024)
    }

    #[test]
    fn what_is_declared_goes_with_what_it_makes() {
        let all = ConsumerDeclaration::new()
            .filter("a")
            .deliver_from(DeliverFrom::Sequence(7))
            .ack_wait(Duration::from_secs(5))
            .max_ack_pending(100)
            .max_deliver(NonZeroU32::new(50).unwrap());
        for declaration in [ConsumerDeclaration::new(), all.clone()] {
            let problems =
                found(&declaration, &json!({})).problems("billing", Some(&declaration), &limits());
            assert_eq!(problems, Vec::<String>::new());
        }
        // What is not said may be as it likes.
        let problems = found(&all, &json!({})).problems(
            "billing",
            Some(&ConsumerDeclaration::new()),
            &limits(),
        );
        assert_eq!(problems, Vec::<String>::new());
        let problems = found(&ConsumerDeclaration::new(), &json!({})).problems(
            "billing",
            Some(&all),
            &limits(),
        );
        assert_eq!(problems.len(), 6, "{problems:?}");
        for says in [
            "`filter_subject` is null and not \"a\"",
            "`ack_wait` is 30000000000 and not 5000000000",
            "`max_deliver` is -1 and not 50",
        ] {
            assert!(
                problems.iter().any(|problem| problem.contains(says)),
                "{says}: {problems:?}"
            );
        }
    }

    #[test]
    fn consumers_that_lose_messages_are_refused_by_the_setting() {
        for (more, says) in [
            (json!({"ack_policy": "all"}), "`ack_policy` all"),
            (json!({"ack_policy": "none"}), "`ack_policy` none"),
            (json!({"deliver_subject": "x"}), "push consumer"),
            (json!({"durable_name": null}), "not durable"),
            (json!({"priority_groups": ["a"]}), "`priority_groups`"),
            (json!({"headers_only": true}), "headers_only"),
            (json!({"max_bytes": 100}), "100 bytes"),
            (json!({"max_deliver": 5}), "5 times (`max_deliver`)"),
            (
                json!({"max_ack_pending": 7}),
                "7 messages unacked (`max_ack_pending`)",
            ),
        ] {
            let problems =
                found(&ConsumerDeclaration::new(), &more).problems("billing", None, &limits());
            assert_eq!(problems.len(), 1, "{says}: {problems:?}");
            assert!(problems[0].contains(says), "{says}: {problems:?}");
        }
        for fine in [
            json!({"max_deliver": 6, "max_ack_pending": 8}),
            json!({"max_deliver": 0, "max_ack_pending": -1}),
        ] {
            let problems =
                found(&ConsumerDeclaration::new(), &fine).problems("billing", None, &limits());
            assert_eq!(problems, Vec::<String>::new());
        }
    }

    #[test]
    fn a_consumer_may_forget_its_place_unless_that_loses_messages() {
        for (setting, value) in [
            ("inactive_threshold", json!(5)),
            ("mem_storage", json!(true)),
        ] {
            for (retention, policy, is_refused) in [
                ("limits", "all", false),
                ("limits", "by_start_time", false),
                ("workqueue", "all", false),
                ("interest", "all", true),
                ("limits", "new", true),
                ("limits", "last", true),
                ("limits", "last_per_subject", true),
            ] {
                let more = json!({setting: value, "deliver_policy": policy});
                let mut found = found(&ConsumerDeclaration::new(), &more);
                found.stream["retention"] = retention.into();
                assert!(found.loses_position().unwrap().contains(setting));
                let problems = found.problems("billing", None, &limits());
                assert_eq!(
                    problems.len(),
                    usize::from(is_refused),
                    "{retention}, {more}"
                );
            }
        }
    }

    #[test]
    fn limits_that_drop_old_messages_are_named() {
        for (stream, named) in [
            (json!({"storage": "memory", "max_msgs": -1}), "storage"),
            (json!({"max_bytes": 9, "discard": "old"}), "max_bytes"),
            (
                json!({"max_msgs": 9, "max_msgs_per_subject": 1, "discard": "new"}),
                "max_msgs_per_subject",
            ),
        ] {
            assert_eq!(
                ConsumerInfo::new(stream, Value::Null, 0).lossy_settings(),
                [named]
            );
        }
    }

    #[test]
    fn the_shortest_wait_counts() {
        let seconds = |seconds: u64| seconds * 1_000_000_000;
        let backoff = json!({"backoff": [seconds(5), seconds(1), seconds(60)]});
        let found = found(&ConsumerDeclaration::new(), &backoff);
        assert_eq!(found.ack_wait(), Duration::from_secs(1));
    }

    #[test]
    fn how_long_a_message_can_come_again_is_the_streams_to_say() {
        let window = |stream: Value, stated| {
            let found = ConsumerInfo::new(stream, ConsumerDeclaration::new().config("billing"), 0);
            found
                .refine(Capabilities::new(), true, stated)
                .redelivery_window
        };
        let limits = |age: Duration| json!({"retention": "limits", "max_age": nanoseconds(age)});
        assert_eq!(window(limits(DAY), None), Some(DAY));
        assert_eq!(window(limits(Duration::ZERO), None), Some(Duration::MAX));
        assert_eq!(window(limits(Duration::ZERO), Some(DAY)), Some(DAY));
        assert_eq!(window(limits(DAY), Some(DAY * 2)), Some(DAY));
        assert_eq!(window(json!({"retention": "workqueue"}), None), None);
        assert_eq!(
            window(json!({"retention": "interest", "max_age": 5}), None),
            None
        );
    }

    #[test]
    fn the_servers_limits_are_those_of_the_source() {
        let own = Capabilities::new().max_delay(DAY);
        let unlimited =
            found(&ConsumerDeclaration::new(), &json!({})).refine(own.clone(), false, None);
        assert_eq!(unlimited.settle_window, Some(Duration::from_secs(30)));
        assert_eq!(unlimited.max_delay, Some(DAY));
        assert_eq!(unlimited.max_payload, Some(1024));
        let limited = found(&ConsumerDeclaration::new(), &json!({"max_deliver": 50}))
            .refine(own, false, None);
        assert_eq!(limited.max_delay, None, "no delivery is wasted");
        let extended =
            found(&ConsumerDeclaration::new(), &json!({})).refine(Capabilities::new(), true, None);
        assert_eq!(extended.settle_window, None);
    }
}
