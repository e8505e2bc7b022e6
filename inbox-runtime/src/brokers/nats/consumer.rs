//! The server's configuration of a consumer and its stream, and checks for settings that would lose messages.

use std::num::NonZeroUsize;
use std::time::Duration;

use inbox_core::adapter::Capabilities;
use serde_json::Value;

use super::declaration::{ACK_WAIT, ConsumerDeclaration};
use super::filters::filters;

#[derive(Debug, Clone)]
pub(super) struct ConsumerInfo {
    /// Null if the user may not read it.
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

    /// Returns `true` if a later `CONSUMER.INFO` describes the same consumer with the same settings.
    pub(super) fn is_unchanged(&self, consumer: &Value) -> bool {
        consumer["created"] == self.created && consumer["config"] == self.consumer
    }

    pub(super) fn is_stream_known(&self) -> bool {
        !self.stream.is_null()
    }

    /// Returns the shortest time that the server waits for an ack. `backoff` overrides `ack_wait`.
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
        // An unacked message returns only after `ack_wait`, and the server delivers later ones meanwhile.
        capabilities.redelivers_in_order = positive(&self.consumer["max_ack_pending"]) == Some(1);
        capabilities.reorders = !capabilities.redelivers_in_order;
        // WorkQueue and Interest streams delete acked messages, so they cannot be replayed.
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

    /// Returns the stream settings that can drop unprocessed messages.
    pub(super) fn lossy_settings(&self) -> Vec<&'static str> {
        let stream = &self.stream;
        let drops_old = stream["discard"] != "new";
        let has = |limit| positive(&stream[limit]).is_some();
        [
            ("storage", stream["storage"] == "memory"),
            ("persist_mode", stream["persist_mode"] == "async"),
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

    /// Describes when the server would forget the consumer's acks, if ever.
    pub(super) fn loses_position(&self) -> Option<String> {
        if let Some(idle) = duration(&self.consumer["inactive_threshold"]) {
            return Some(format!("when idle for {idle:?} (`inactive_threshold`)"));
        }
        (self.consumer["mem_storage"] == true && self.stream["storage"] != "memory")
            .then(|| "when all its servers restart (`mem_storage`)".to_owned())
    }

    /// Returns the setting that would make a recreated consumer skip unprocessed messages.
    fn skip_setting(&self) -> Option<String> {
        match self.consumer["deliver_policy"].as_str() {
            Some(policy @ ("new" | "last" | "last_per_subject")) => {
                Some(format!("its `deliver_policy` is `{policy}`"))
            }
            _ => (self.stream["retention"] == "interest")
                .then(|| "the stream's `retention` is `interest`".to_owned()),
        }
    }

    /// Returns the advice to get a `change` that cannot be made by an edit.
    pub(super) fn recreate(&self, change: &str) -> String {
        // By default, a new consumer reads the whole stream, including messages that have no claim.
        let change = format!("{change}, at its first unprocessed message");
        let how = match self.stream["retention"].as_str() {
            Some("limits" | "workqueue") => format!("recreate it {change}"),
            // An Interest stream deletes the messages that only a deleted consumer was waiting for.
            _ => format!("add a replacement {change}, before you delete it"),
        };
        format!(
            "let its current reader finish, then {how} (see \"Recreating a consumer\" in the guide)"
        )
    }

    /// Describes the settings that would lose messages or prevent their delivery.
    pub(super) fn problems(
        &self,
        name: &str,
        declared: Option<&ConsumerDeclaration>,
        prefetch: NonZeroUsize,
    ) -> Vec<String> {
        let consumer = &self.consumer;
        let mut problems = Vec::new();
        let mut wrong = |what: String| problems.push(format!("the consumer `{name}` {what}"));
        let without = self.recreate("without that setting");
        if consumer["deliver_subject"].is_string() {
            wrong(format!(
                "is a push consumer (`deliver_subject`); {}",
                self.recreate("as a pull consumer")
            ));
        }
        if !consumer["durable_name"].is_string() {
            wrong(format!(
                "is not durable, so the server forgets its acks when it is idle for a while; {}",
                self.recreate("with a `durable_name`")
            ));
        } else if let Some(when) = self.loses_position()
            && let Some(setting) = self.skip_setting()
        {
            wrong(format!(
                "can skip messages, because {setting} and it loses its position {when}; {without}"
            ));
        }
        if consumer["priority_groups"][0].is_string() {
            wrong(format!(
                "only serves members of its `priority_groups`; {without}"
            ));
        }
        let ack_policy = consumer["ack_policy"].as_str().unwrap_or_default();
        if ack_policy != "explicit" {
            wrong(format!(
                "has the `ack_policy` {ack_policy}, so messages that are still in flight would count as acked; {}",
                self.recreate("with `explicit`")
            ));
        }
        if consumer["headers_only"] == true {
            wrong(format!("delivers no payloads (`headers_only`); {without}"));
        }
        if let Some(limit) = positive(&consumer["max_bytes"]) {
            wrong(format!(
                "limits requests to {limit} bytes (`max_bytes`), so a larger message would never be delivered; remove \
                 that setting, and use the prefetch to limit the messages in flight"
            ));
        }
        // No limit is safe, because JetStream has no dead-letter queue, and the backlog omits such a message.
        if let Some(limit) = positive(&consumer["max_deliver"]) {
            wrong(format!(
                "delivers a message at most {limit} times, and each restart uses up deliveries of every prefetched \
                 message, so healthy messages could stay unprocessed for good; edit the consumer: set `max_deliver` \
                 to -1, and remove any `backoff`"
            ));
        }
        if let Some(limit) = positive(&consumer["max_ack_pending"])
            && usize::try_from(limit).is_ok_and(|limit| limit < prefetch.get())
        {
            wrong(format!(
                "allows at most {limit} unacked messages (`max_ack_pending`), which is less than the prefetch of \
                 {prefetch}; raise `max_ack_pending`, or lower `SourceConfig::prefetch`"
            ));
        }
        if let Some(declared) = declared.map(|declared| declared.config(name))
            && filters(&declared) != filters(consumer)
        {
            wrong(format!(
                "receives the subjects {:?} instead of the declared {:?}; declare the existing filters, or {}",
                Vec::from_iter(filters(consumer)),
                Vec::from_iter(filters(&declared)),
                self.recreate("with the declared ones")
            ));
        }
        let differences = declared.map(|declared| declared.differences(consumer));
        for difference in differences.into_iter().flatten() {
            wrong(format!(
                "already exists with different settings: {difference}; change the declaration, or for `ack_wait` and \
                 `max_ack_pending`, edit the consumer"
            ));
        }
        problems
    }
}

fn duration(nanoseconds: &Value) -> Option<Duration> {
    let nanoseconds = nanoseconds.as_u64().filter(|nanoseconds| *nanoseconds > 0);
    nanoseconds.map(Duration::from_nanos)
}

/// Reads a limit. JetStream represents "unlimited" as 0, -1 or a missing field.
fn positive(limit: &Value) -> Option<u64> {
    limit.as_u64().filter(|limit| *limit > 0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::brokers::nats::declaration::{DeliverFrom, nanoseconds};

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    const PREFETCH: NonZeroUsize = NonZeroUsize::new(8).unwrap();

    /// Returns the declared consumer as a server would report it, with the settings in `more` applied.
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
    fn a_consumer_created_from_a_declaration_matches_it() {
        let all = ConsumerDeclaration::new()
            .filter("a")
            .deliver_from(DeliverFrom::Sequence(7))
            .ack_wait(Duration::from_secs(5))
            .max_ack_pending(100);
        for declaration in [ConsumerDeclaration::new(), all.clone()] {
            let problems =
                found(&declaration, &json!({})).problems("billing", Some(&declaration), PREFETCH);
            assert_eq!(problems, Vec::<String>::new());
        }
        // Other settings than the filter may have any value unless they are declared.
        let problems = found(&all, &json!({})).problems(
            "billing",
            Some(&ConsumerDeclaration::new().filter("a")),
            PREFETCH,
        );
        assert_eq!(problems, Vec::<String>::new());
        let problems = found(&ConsumerDeclaration::new(), &json!({})).problems(
            "billing",
            Some(&all),
            PREFETCH,
        );
        assert_eq!(problems.len(), 5, "{problems:?}");
        for says in [
            r#"subjects [">"] instead of the declared ["a"]"#,
            "`ack_wait` is 30000000000 instead of 5000000000",
        ] {
            assert!(
                problems.iter().any(|problem| problem.contains(says)),
                "{says}: {problems:?}"
            );
        }
    }

    #[test]
    fn consumers_that_lose_messages_are_rejected_with_the_setting_name() {
        for (more, says) in [
            (json!({"ack_policy": "all"}), "`ack_policy` all"),
            (json!({"ack_policy": "none"}), "`ack_policy` none"),
            (json!({"deliver_subject": "x"}), "push consumer"),
            (json!({"durable_name": null}), "not durable"),
            (json!({"priority_groups": ["a"]}), "`priority_groups`"),
            (json!({"headers_only": true}), "headers_only"),
            (json!({"max_bytes": 100}), "100 bytes"),
            (json!({"max_deliver": 500}), "500 times"),
            (
                json!({"max_ack_pending": 7}),
                "7 unacked messages (`max_ack_pending`)",
            ),
        ] {
            let problems =
                found(&ConsumerDeclaration::new(), &more).problems("billing", None, PREFETCH);
            assert_eq!(problems.len(), 1, "{says}: {problems:?}");
            assert!(problems[0].contains(says), "{says}: {problems:?}");
        }
        for fine in [
            json!({"max_deliver": -1, "max_ack_pending": 8}),
            json!({"max_deliver": 0, "max_ack_pending": -1}),
        ] {
            let problems =
                found(&ConsumerDeclaration::new(), &fine).problems("billing", None, PREFETCH);
            assert_eq!(problems, Vec::<String>::new());
        }
    }

    #[test]
    fn a_consumer_may_lose_its_position_unless_that_loses_messages() {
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
                let problems = found.problems("billing", None, PREFETCH);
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
            (
                json!({"storage": "file", "persist_mode": "async"}),
                "persist_mode",
            ),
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
    fn the_stream_determines_the_redelivery_window() {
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
    fn the_source_reports_the_server_limits() {
        let own = Capabilities::new().max_delay(DAY);
        let unlimited = found(&ConsumerDeclaration::new(), &json!({})).refine(own, false, None);
        assert_eq!(unlimited.settle_window, Some(Duration::from_secs(30)));
        assert_eq!(unlimited.max_delay, Some(DAY));
        assert_eq!(unlimited.max_payload, Some(1024));
        let extended =
            found(&ConsumerDeclaration::new(), &json!({})).refine(Capabilities::new(), true, None);
        assert_eq!(extended.settle_window, None);
    }
}
