//! What one build reads from one of its sources. Other versions read these records too, so fields are only added.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use inbox_core::Place;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

/// The fields that a later version has written.
type Unknown = Map<String, Value>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct BuildRecord {
    /// The build's name for the source.
    pub(crate) source: String,
    pub(crate) queues: Vec<QueueName>,
    /// All consumers of the build, including those of other sources.
    pub(crate) consumers: BTreeSet<String>,
    /// The names of all its sources.
    pub(crate) sources: BTreeSet<String>,
    pub(crate) format: RecordedFormat,
    pub(crate) subscriptions: Vec<RecordedSubscription>,
    /// How soon a process of this build notices another build.
    pub(crate) poll_interval: Duration,
    /// Since when the record has had all its subscriptions, by the database's clock.
    pub(crate) since: SystemTime,
    /// The revision of its last start. A later start has a higher one.
    pub(crate) started: i64,
    #[serde(flatten)]
    pub(crate) unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueName {
    /// The part that stays when the broker moves. Another broker can have a queue with the same one.
    pub(crate) name: String,
    /// The broker's nodes at the last start, if they are known.
    pub(crate) broker: Option<String>,
}

/// The settings of a source that decide what its handlers see.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecordedFormat {
    #[serde(rename = "type")]
    pub(crate) message_type: Option<Vec<RecordedPlace>>,
    pub(crate) key: Option<Vec<RecordedPlace>>,
    pub(crate) max_decompressed_size: Option<usize>,
    pub(crate) has_transform: bool,
    pub(crate) id_origin: Option<String>,
    #[serde(flatten)]
    pub(crate) unknown: Unknown,
}

/// A subscription, with all that another process needs to store a message for it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecordedSubscription {
    pub(crate) consumer: String,
    /// `None` for all types.
    #[serde(rename = "type")]
    pub(crate) message_type: Option<String>,
    /// The handler's path, which begins with its crate. `None` if it does not use the attribute.
    pub(crate) function: Option<String>,
    pub(crate) is_stored: bool,
    pub(crate) id: Vec<RecordedPlace>,
    pub(crate) scope: Option<String>,
    pub(crate) tenant: Option<RecordedPlace>,
    pub(crate) created_at: Option<RecordedPlace>,
    pub(crate) not_before: Option<RecordedPlace>,
    /// The place of its ordering key, if its rows have one.
    pub(crate) key: Option<RecordedPlace>,
    /// Whether a message without that key is dead-lettered.
    pub(crate) requires_key: bool,
    #[serde(flatten)]
    pub(crate) unknown: Unknown,
}

/// A place, which reads back as itself or else as [`Place::Invalid`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(crate) struct RecordedPlace(pub(crate) Place);

impl From<String> for RecordedPlace {
    fn from(text: String) -> Self {
        Self(match &*text {
            "cloudevents_time" => Place::CloudEventTime,
            "time_in_id" => Place::TimeInId,
            _ => text.into(),
        })
    }
}

impl From<RecordedPlace> for String {
    fn from(place: RecordedPlace) -> Self {
        match place.0 {
            Place::CloudEventTime => "cloudevents_time".to_owned(),
            Place::TimeInId => "time_in_id".to_owned(),
            Place::Invalid(text) => text,
            place if Place::from(place.to_string()) == place => place.to_string(),
            // Its text would name another place, for example because a pointer contains `|`.
            place => format!("?{place}"),
        }
    }
}

impl RecordedPlace {
    fn is_understood(&self) -> bool {
        !matches!(self.0, Place::Invalid(_))
    }
}

impl BuildRecord {
    /// Returns `true` if both seem to be one service's source: it has the same name, and the builds share a consumer or
    /// the crate of a handler.
    pub(crate) fn is_of_same_service(&self, other: &Self) -> bool {
        fn crates(build: &BuildRecord) -> BTreeSet<&str> {
            let functions = build
                .subscriptions
                .iter()
                .filter_map(|it| it.function.as_deref());
            functions.filter_map(|it| it.split("::").next()).collect()
        }
        self.source == other.source
            && !(self.consumers.is_disjoint(&other.consumers)
                && crates(self).is_disjoint(&crates(other)))
    }

    /// Returns the key of the build's row. A new address or poll interval does not change it.
    pub(crate) fn name(&self) -> String {
        let queues = Vec::from_iter(self.queues.iter().map(|it| &it.name));
        let parts = json!([
            self.source,
            queues,
            self.consumers,
            self.sources,
            self.format,
            self.subscriptions
        ]);
        hex::encode(Sha256::digest(parts.to_string()))
    }

    /// Returns the subscriptions that take a message of this type. `None` also stands for any type that none names.
    pub(crate) fn takers(
        &self,
        message_type: Option<&str>,
    ) -> impl Iterator<Item = &RecordedSubscription> {
        self.subscriptions
            .iter()
            .filter(move |it| it.takes(message_type))
    }

    /// Returns `true` if the consumer takes this type, or all types for `None`.
    pub(crate) fn has(&self, consumer: &str, message_type: Option<&str>) -> bool {
        self.takers(message_type).any(|it| it.consumer == consumer)
    }

    /// Returns `true` if this build takes every message that `other` takes.
    pub(crate) fn covers(&self, other: &RecordedSubscription) -> bool {
        self.has(&other.consumer, other.message_type.as_deref())
    }
}

impl RecordedFormat {
    pub(crate) fn is_understood(&self) -> bool {
        let mut places = self.message_type.iter().chain(&self.key).flatten();
        self.unknown.is_empty() && places.all(RecordedPlace::is_understood)
    }
}

impl RecordedSubscription {
    pub(crate) fn takes(&self, message_type: Option<&str>) -> bool {
        self.message_type.is_none() || self.message_type.as_deref() == message_type
    }

    pub(crate) fn is_understood(&self) -> bool {
        let others = [&self.tenant, &self.created_at, &self.not_before, &self.key];
        let mut places = self.id.iter().chain(others.into_iter().flatten());
        self.unknown.is_empty() && places.all(RecordedPlace::is_understood)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_never_reads_back_as_another() {
        let read_back =
            |place: &Place| RecordedPlace::from(String::from(RecordedPlace(place.clone())));
        for place in [
            Place::CloudEventId,
            Place::CloudEventTime,
            Place::TimeInId,
            "(header:a|payload:/b)".into(),
        ] {
            assert_eq!(read_back(&place).0, place);
        }
        assert!(!read_back(&Place::parts([Place::payload("/a|key")])).is_understood());
    }
}
