//! Reads the retention and the largest message size of topics from the brokers.

use std::time::Duration;

use inbox_core::adapter::SourceError;
use rdkafka::admin::{AdminClient, AdminOptions, ConfigResource, ResourceSpecifier};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

use super::broker::{config_error, connect_error, consumer};
use super::member::check_topic;

/// Shorter than the startup timeout, so that the cause of a timeout can still be reported.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Topics {
    /// How long a record can be read again.
    pub(super) retention: Option<Duration>,
    pub(super) max_payload: Option<u64>,
    pub(super) warnings: Vec<String>,
    /// Why the settings of at least one topic are unknown.
    pub(super) unreadable: Option<String>,
}

/// Reads the topics' settings on a blocking thread, because creating and closing a client blocks.
pub(super) async fn describe(
    mut config: ClientConfig,
    names: Vec<String>,
) -> Result<Topics, SourceError> {
    // These clients do not join the group.
    config.remove("group.id");
    let runtime = tokio::runtime::Handle::current();
    let describing = move || {
        // rdkafka 0.40 drops each topic's error, so a missing topic would look like one whose settings are denied.
        let probe = consumer(&config, None)?;
        for name in &names {
            check_topic(&config, &probe, name, RESPONSE_TIMEOUT)?;
        }
        let client: AdminClient<DefaultClientContext> = config
            .create()
            .map_err(|error| SourceError::new(config_error(&error)))?;
        let topics: Vec<_> = names
            .iter()
            .map(|name| ResourceSpecifier::Topic(name))
            .collect();
        let options = AdminOptions::new().request_timeout(Some(RESPONSE_TIMEOUT));
        let responses = match runtime.block_on(client.describe_configs(&topics, &options)) {
            Err(KafkaError::AdminOp(RDKafkaErrorCode::UnsupportedFeature)) => {
                return Ok(Topics::unreadable(
                    "the brokers do not support DescribeConfigs",
                ));
            }
            responses => responses.map_err(|error| connect_error(&config, &probe, &error))?,
        };
        let mut found = Topics::default();
        for (name, response) in names.iter().zip(responses) {
            found.add(name, response);
        }
        Ok(found)
    };
    tokio::task::spawn_blocking(describing)
        .await
        .unwrap_or_else(|error| {
            Err(SourceError::with_source(
                "cannot read the topic settings from the brokers",
                error,
            ))
        })
}

impl Topics {
    pub(super) fn unreadable(why: &str) -> Self {
        Self {
            unreadable: Some(why.to_owned()),
            ..Self::default()
        }
    }

    fn add(&mut self, name: &str, response: Result<ConfigResource, RDKafkaErrorCode>) {
        let Some(topic) = response.ok().filter(|it| it.get("retention.ms").is_some()) else {
            self.unreadable = Some(format!(
                "reading the settings of the topic `{name}` needs the DESCRIBE_CONFIGS permission"
            ));
            return;
        };
        let value = |setting: &str| topic.get(setting).and_then(|entry| entry.value.as_deref());
        let time = |setting: &str| {
            let milliseconds = value(setting)?.parse::<i64>().ok()?;
            Some(u64::try_from(milliseconds).map_or(Duration::MAX, Duration::from_millis))
        };
        if value("unclean.leader.election.enable") == Some("true") {
            self.warnings.push(format!(
                "a failover can lose records of the topic `{name}` before they are processed: disable \
                 `unclean.leader.election.enable`"
            ));
        }
        // A topic that is only compacted keeps the last record of each key forever.
        let retention = if value("cleanup.policy").is_some_and(|policy| !policy.contains("delete"))
        {
            Some(Duration::MAX)
        } else {
            // A segment is written for `segment.ms`, and deleted only when its last record has expired.
            let segment = time("segment.ms").unwrap_or_default();
            time("retention.ms").map(|retention| retention.saturating_add(segment))
        };
        self.retention = self.retention.max(retention);
        let max_bytes = value("max.message.bytes").and_then(|bytes| bytes.parse().ok());
        self.max_payload = self.max_payload.max(max_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdkafka::admin::{ConfigEntry, ConfigSource, OwnedResourceSpecifier};

    fn topic(entries: &[(&str, &str)]) -> Result<ConfigResource, RDKafkaErrorCode> {
        let entries = entries.iter().map(|(name, value)| ConfigEntry {
            name: (*name).to_owned(),
            value: Some((*value).to_owned()),
            source: ConfigSource::Default,
            is_read_only: false,
            is_default: true,
            is_sensitive: false,
        });
        Ok(ConfigResource {
            specifier: OwnedResourceSpecifier::Topic("orders".to_owned()),
            entries: entries.collect(),
        })
    }

    #[test]
    fn the_longest_retention_of_the_topics_counts() {
        let mut topics = Topics::default();
        topics.add(
            "a",
            topic(&[("retention.ms", "1000"), ("max.message.bytes", "7")]),
        );
        topics.add(
            "b",
            topic(&[
                ("retention.ms", "60000"),
                ("segment.ms", "9000"),
                ("max.message.bytes", "5"),
            ]),
        );
        assert_eq!(topics.unreadable, None);
        topics.add("c", topic(&[]));
        assert!(topics.unreadable.is_some());
        assert_eq!(topics.retention, Some(Duration::from_secs(69)));
        assert_eq!(topics.max_payload, Some(7));
    }

    #[test]
    fn a_topic_that_is_compacted_and_deleted_loses_its_old_segments() {
        let mut topics = Topics::default();
        topics.add(
            "a",
            topic(&[
                ("retention.ms", "1000"),
                ("cleanup.policy", "compact,delete"),
            ]),
        );
        assert_eq!(topics.retention, Some(Duration::from_secs(1)));
    }

    #[test]
    fn a_topic_without_retention_and_a_compacted_one_keep_their_records_forever() {
        for entries in [
            &[("retention.ms", "-1"), ("cleanup.policy", "delete")],
            &[("retention.ms", "1000"), ("cleanup.policy", "compact")],
            &[("retention.ms", "-1"), ("cleanup.policy", "compact,delete")],
        ] {
            let mut topics = Topics::default();
            topics.add("a", topic(entries));
            assert_eq!(topics.retention, Some(Duration::MAX), "{entries:?}");
        }
    }
}
