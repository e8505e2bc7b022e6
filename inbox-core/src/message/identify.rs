//! Reads the id, the type and the ordering key from an envelope.

use std::borrow::Cow;
use std::fmt;

use serde_json::value::RawValue;

use super::envelope::Envelope;
use super::id::{InvalidMessageId, MessageId};
use super::place::{IdFrom, IdSource, OrderBy};
use super::pointer::{self, Found};

/// The prefixes under which brokers carry the attributes of a CloudEvent in binary mode: HTTP and Kafka
/// (`ce-`, `ce_`) and the two spellings of the AMQP binding.
const CLOUD_EVENTS_PREFIXES: [&str; 4] = ["ce-", "ce_", "cloudEvents:", "cloudEvents_"];

/// Why a message has no usable identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdProblem {
    /// No id was found where the consumer looks for it.
    #[error("the message id is missing: looked at {looked_at}")]
    Missing {
        /// The places.
        looked_at: String,
    },
    /// An id was found, and it cannot be used.
    #[error("{problem} (from {place})")]
    Invalid {
        /// The place.
        place: String,
        /// What is wrong.
        problem: InvalidMessageId,
        /// The text found.
        found: String,
    },
    /// One header has several values that differ.
    #[error("the header `{name}` has several different values")]
    Ambiguous {
        /// The header.
        name: String,
    },
    /// The id is not text, or the payload that should hold it cannot be read.
    #[error("the message id cannot be read from {place}: {problem}")]
    Unreadable {
        /// The place.
        place: String,
        /// What is wrong.
        problem: String,
    },
}

impl IdProblem {
    /// The id as it was found, where there was one.
    #[must_use]
    pub fn found(&self) -> Option<&str> {
        match self {
            Self::Invalid { found, .. } => Some(found),
            Self::Missing { .. } | Self::Ambiguous { .. } | Self::Unreadable { .. } => None,
        }
    }
}

impl Envelope {
    /// The id under which a consumer claims this message: where `from` says, or where the source looks
    /// (`places`, in order), put behind the source's `scope` if it has one.
    ///
    /// # Errors
    ///
    /// [`IdProblem`] when there is none or it cannot be used; nothing is guessed.
    pub fn identify(
        &self,
        from: IdFrom,
        places: &[IdSource],
        scope: Option<&str>,
    ) -> Result<MessageId, IdProblem> {
        let (place, found) = match from {
            IdFrom::MessageId => self.look_at(places)?,
            IdFrom::Header(name) => {
                let place = Place::Header(name);
                (
                    place,
                    self.header_text(name)?.ok_or_else(|| place.missing())?,
                )
            }
            IdFrom::Payload(pointer) => (Place::Payload(pointer), self.payload_text(pointer)?),
            IdFrom::CloudEvents => {
                let (Some(source), Some(id)) = (
                    self.cloud_events_attribute("source")?,
                    self.cloud_events_attribute("id")?,
                ) else {
                    return Err(IdProblem::Missing {
                        looked_at: "the CloudEvents attributes `source` and `id`".to_owned(),
                    });
                };
                check(Place::CloudEventsId, &id)?;
                // The length in front keeps (`a:b`, `c`) and (`a`, `b:c`) apart.
                (
                    Place::CloudEvents,
                    Cow::Owned(format!("{}:{source}:{id}", source.len())),
                )
            }
        };
        match scope {
            None => check(place, &found),
            Some(scope) => {
                check(place, &found)?;
                check(place, &format!("{scope}/{found}"))
            }
        }
    }

    /// The ordering key of this message, if it has one that is text or an integer.
    #[must_use]
    pub fn ordering_key(&self, by: OrderBy) -> Option<Cow<'_, str>> {
        match by {
            OrderBy::Key => self.key.as_deref().map(Cow::Borrowed),
            OrderBy::Header(name) => self.header_text(name).ok().flatten(),
            OrderBy::Payload(pointer) => self.payload_text(pointer).ok(),
        }
    }

    /// The type of this message: the broker's property for it, else the CloudEvents attribute `type`.
    #[must_use]
    pub fn type_name(&self) -> Option<Cow<'_, str>> {
        match self.message_type.as_deref() {
            Some(name) if !name.is_empty() => Some(Cow::Borrowed(name)),
            _ => self
                .cloud_events_attribute("type")
                .ok()
                .flatten()
                .filter(|name| !name.is_empty()),
        }
    }

    fn look_at<'a>(
        &'a self,
        places: &'a [IdSource],
    ) -> Result<(Place<'a>, Cow<'a, str>), IdProblem> {
        for source in places {
            let found = match source {
                IdSource::Property => self.id.as_deref().map(Cow::Borrowed),
                IdSource::CloudEvents => self.cloud_events_attribute("id")?,
                IdSource::Header(name) => self.header_text(name)?,
            };
            if let Some(found) = found {
                return Ok((Place::of(source), found));
            }
        }
        let looked_at: Vec<_> = places
            .iter()
            .map(|source| Place::of(source).to_string())
            .collect();
        Err(IdProblem::Missing {
            looked_at: looked_at.join(", "),
        })
    }

    fn header_text(&self, name: &str) -> Result<Option<Cow<'_, str>>, IdProblem> {
        let mut values = self
            .headers
            .iter()
            .filter(|(n, _)| *n == name)
            .map(|(_, value)| value);
        let Some(first) = values.next() else {
            return Ok(None);
        };
        if values.any(|other| other != first) {
            return Err(IdProblem::Ambiguous {
                name: name.to_owned(),
            });
        }
        match std::str::from_utf8(first) {
            Ok(text) => Ok(Some(Cow::Borrowed(text))),
            Err(_) => Err(IdProblem::Unreadable {
                place: Place::Header(name).to_string(),
                problem: "it is not UTF-8".to_owned(),
            }),
        }
    }

    fn payload_text(&self, pointer: &str) -> Result<Cow<'_, str>, IdProblem> {
        let place = Place::Payload(pointer);
        let unreadable = |problem| IdProblem::Unreadable {
            place: place.to_string(),
            problem,
        };
        let found =
            pointer::find(&self.payload, pointer).map_err(|error| unreadable(error.to_string()))?;
        let kind = match found {
            None | Some(Found::Null) => return Err(place.missing()),
            Some(Found::Text(text)) => return Ok(Cow::Owned(text)),
            Some(Found::Boolean) => "a boolean",
            Some(Found::Fraction) => "a number with a fraction",
            Some(Found::Array) => "an array",
            Some(Found::Object) => "an object",
        };
        Err(unreadable(format!(
            "{kind} is no id; use a string or an integer"
        )))
    }

    /// An attribute of the CloudEvent that this message is, in binary or structured mode.
    fn cloud_events_attribute(&self, name: &str) -> Result<Option<Cow<'_, str>>, IdProblem> {
        for prefix in CLOUD_EVENTS_PREFIXES {
            if let Some(text) = self.header_text(&format!("{prefix}{name}"))? {
                return Ok(Some(text));
            }
        }
        if !self.is_structured_cloud_event() {
            return Ok(None);
        }
        let document: serde_json::Value =
            serde_json::from_slice(&self.payload).map_err(|error| IdProblem::Unreadable {
                place: "the structured CloudEvent".to_owned(),
                problem: error.to_string(),
            })?;
        Ok(document
            .get(name)
            .and_then(|value| value.as_str())
            .map(|text| Cow::Owned(text.to_owned())))
    }
}

/// Where an id is looked for, in words; made into text only when something is wrong.
#[derive(Debug, Clone, Copy)]
enum Place<'a> {
    Property,
    CloudEventsId,
    CloudEvents,
    Header(&'a str),
    Payload(&'a str),
}

impl<'a> Place<'a> {
    fn of(source: &'a IdSource) -> Self {
        match source {
            IdSource::Property => Self::Property,
            IdSource::CloudEvents => Self::CloudEventsId,
            IdSource::Header(name) => Self::Header(name),
        }
    }

    fn missing(self) -> IdProblem {
        IdProblem::Missing {
            looked_at: self.to_string(),
        }
    }
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Property => f.write_str("the message id property"),
            Self::CloudEventsId => f.write_str("the CloudEvents attribute `id`"),
            Self::CloudEvents => f.write_str("the CloudEvents attributes"),
            Self::Header(name) => write!(f, "the header `{name}`"),
            Self::Payload(pointer) => write!(f, "`{pointer}` in the payload"),
        }
    }
}

fn check(place: Place<'_>, text: &str) -> Result<MessageId, IdProblem> {
    MessageId::new(text).map_err(|problem| IdProblem::Invalid {
        place: place.to_string(),
        problem,
        found: text.to_owned(),
    })
}

/// The `data` member of a structured CloudEvent as it stands in the payload, or the whole payload where there
/// is none (decoding then fails with the decoder's own words).
pub(crate) fn structured_data(payload: &[u8]) -> Cow<'_, [u8]> {
    #[derive(serde::Deserialize)]
    struct Structured<'a> {
        #[serde(borrow)]
        data: Option<&'a RawValue>,
    }
    match serde_json::from_slice::<Structured<'_>>(payload) {
        Ok(Structured { data: Some(data) }) => Cow::Borrowed(data.get().as_bytes()),
        _ => Cow::Borrowed(payload),
    }
}

#[cfg(test)]
mod tests {
    use super::super::id::MAX_ID_BYTES;
    use super::*;

    const ALL: [IdSource; 2] = [IdSource::Property, IdSource::CloudEvents];

    #[test]
    fn the_property_comes_before_cloud_events() {
        let envelope = Envelope::new("{}").header("ce-id", "ce-1");
        assert_eq!(
            envelope
                .identify(IdFrom::MessageId, &ALL, None)
                .unwrap()
                .as_str(),
            "ce-1"
        );
        let envelope = envelope.id("m-1");
        assert_eq!(
            envelope
                .identify(IdFrom::MessageId, &ALL, None)
                .unwrap()
                .as_str(),
            "m-1"
        );
    }

    #[test]
    fn an_empty_id_is_an_error_and_not_a_reason_to_look_further() {
        let envelope = Envelope::new("{}").id("").header("ce-id", "ce-1");
        let problem = envelope
            .identify(IdFrom::MessageId, &ALL, None)
            .unwrap_err();
        assert!(problem.to_string().contains("empty"), "{problem}");
    }

    #[test]
    fn differing_values_of_one_header_are_ambiguous() {
        let envelope = Envelope::new("").header("x-id", "1").header("x-id", "2");
        assert!(matches!(
            envelope.identify(IdFrom::Header("x-id"), &ALL, None),
            Err(IdProblem::Ambiguous { .. })
        ));
        let envelope = Envelope::new("").header("x-id", "1").header("x-id", "1");
        assert_eq!(
            envelope
                .identify(IdFrom::Header("x-id"), &ALL, None)
                .unwrap()
                .as_str(),
            "1"
        );
    }

    #[test]
    fn payload_pointers_take_strings_and_integers() {
        let envelope = Envelope::new(r#"{"order":{"id":"o-1","n":7,"f":1.5,"none":null}}"#);
        let id = |pointer| envelope.identify(IdFrom::Payload(pointer), &[], None);
        assert_eq!(id("/order/id").unwrap().as_str(), "o-1");
        assert_eq!(id("/order/n").unwrap().as_str(), "7");
        assert!(matches!(id("/order/f"), Err(IdProblem::Unreadable { .. })));
        assert!(matches!(id("/order/none"), Err(IdProblem::Missing { .. })));
        assert!(matches!(id("/nowhere"), Err(IdProblem::Missing { .. })));
    }

    #[test]
    fn cloud_events_keys_never_run_together() {
        let key = |source: &'static str, id: &'static str| {
            Envelope::new("")
                .header("ce-source", source)
                .header("ce-id", id)
                .identify(IdFrom::CloudEvents, &[], None)
                .unwrap()
        };
        assert_ne!(key("a:b", "c"), key("a", "b:c"));
    }

    #[test]
    fn structured_cloud_events_give_id_type_and_data() {
        let envelope = Envelope::new(
            r#"{"specversion":"1.0","id":"e-1","source":"/shop","type":"T","data":{"a": 1}}"#,
        )
        .content_type("application/cloudevents+json; charset=utf-8");
        assert_eq!(
            envelope
                .identify(IdFrom::MessageId, &ALL, None)
                .unwrap()
                .as_str(),
            "e-1"
        );
        assert_eq!(envelope.type_name().as_deref(), Some("T"));
        assert_eq!(&*structured_data(&envelope.payload), br#"{"a": 1}"#);
    }

    #[test]
    fn the_scope_is_part_of_the_id_and_of_its_length() {
        let envelope = Envelope::new("").id("m-1");
        assert_eq!(
            envelope
                .identify(IdFrom::MessageId, &ALL, Some("eu"))
                .unwrap()
                .as_str(),
            "eu/m-1"
        );
        let envelope = Envelope::new("").id("a".repeat(MAX_ID_BYTES));
        assert!(
            envelope
                .identify(IdFrom::MessageId, &ALL, Some("eu"))
                .is_err()
        );
        // An empty id does not become usable through its scope.
        assert!(
            Envelope::new("")
                .id("")
                .identify(IdFrom::MessageId, &ALL, Some("eu"))
                .is_err()
        );
    }
}
