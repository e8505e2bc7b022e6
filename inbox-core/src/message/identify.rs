//! Reads the id, the tenant, the type and the ordering key from an envelope.

use std::borrow::Cow;
use std::fmt;

use sha2::{Digest as _, Sha256};

use super::envelope::{Envelope, UnreadablePayload};
use super::id::{InvalidMessageId, MAX_ID_BYTES, MessageId, added_by};
use super::place::Place;
use super::pointer::{self, Found};
use super::tenant::{InvalidTenant, Tenant};
use super::{cloud_event, encoding};

/// The error returned when a message has no usable id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdProblem {
    /// No id was found in any of the places that the consumer searches.
    #[error("the message id is missing: searched {searched}")]
    Missing {
        /// A description of the places that were searched.
        searched: String,
    },
    /// An id was found, but it is invalid.
    #[error("{problem} (from {place})")]
    Invalid {
        /// A description of where the id was found.
        place: String,
        /// The reason why the id is invalid.
        problem: InvalidMessageId,
        /// The invalid id.
        found: String,
    },
    /// The header or field that holds the id has several different values.
    #[error("{place} has several different values")]
    Ambiguous {
        /// A description of the header or field.
        place: String,
    },
    /// The id is not text, or the payload that should contain it cannot be read.
    #[error("the message id cannot be read from {place}: {problem}")]
    Unreadable {
        /// A description of where the id was expected.
        place: String,
        /// The reason why the id cannot be read.
        problem: String,
    },
}

impl IdProblem {
    /// Returns the invalid id, if one was found.
    #[must_use]
    pub fn found(&self) -> Option<&str> {
        match self {
            Self::Invalid { found, .. } => Some(found),
            Self::Missing { .. } | Self::Ambiguous { .. } | Self::Unreadable { .. } => None,
        }
    }
}

impl Envelope {
    /// Returns the id under which a consumer claims this message.
    ///
    /// The `places` are searched in order. If the source has a `scope`, the result is `{scope}/{id}`. It belongs to
    /// `tenant`, if there is one.
    ///
    /// # Errors
    ///
    /// Returns an error if the id is missing, invalid, ambiguous or unreadable.
    #[doc(hidden)]
    pub fn identify(
        &self,
        places: &[Place],
        scope: Option<&str>,
        tenant: Option<&Tenant>,
    ) -> Result<MessageId, IdProblem> {
        let added_bytes = scope.map_or(0, |scope| scope.len() + 1) + tenant.map_or(0, added_by);
        let signed = self.without_unsigned();
        let (place, found) = signed.look_at(places, added_bytes)?;
        match scope {
            None => check(place, &found, tenant),
            Some(scope) => {
                check(place, &found, None)?;
                check(place, &format!("{scope}/{found}"), tenant)
            }
        }
    }

    /// Returns the tenant in `place`.
    ///
    /// # Errors
    ///
    /// Returns an error that names the place if the tenant is missing, invalid, ambiguous or unreadable.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::extract::InvalidTenant;
    /// # use inbox_core::*;
    /// let envelope = Envelope::new(r#"{"shop":17}"#);
    /// assert_eq!(envelope.tenant_in(&Place::payload("/shop"))?.as_str(), "17");
    /// # Ok::<(), InvalidTenant>(())
    /// ```
    #[doc(hidden)]
    pub fn tenant_in(&self, place: &Place) -> Result<Tenant, InvalidTenant> {
        let problem = match self
            .without_unsigned()
            .read(place)
            .map(|found| found.as_deref().map(Tenant::new))
        {
            Ok(Some(Ok(tenant))) => return Ok(tenant),
            Ok(Some(Err(InvalidTenant(problem)))) | Err(IdProblem::Unreadable { problem, .. }) => {
                problem
            }
            Ok(None) => "it is missing".to_owned(),
            Err(other) => other.to_string(),
        };
        let place = Location::of(place);
        Err(InvalidTenant(format!(
            "the tenant cannot be read from {place}: {problem}"
        )))
    }

    /// Returns the message's type: the broker's type property if it is set, or else the CloudEvents `type` attribute.
    #[must_use]
    pub fn type_name(&self) -> Option<Cow<'_, str>> {
        match self.message_type.as_deref() {
            Some(name) if !name.is_empty() => Some(Cow::Borrowed(name)),
            _ => self
                .attribute("/type")
                .ok()
                .flatten()
                .filter(|name| !name.is_empty()),
        }
    }

    /// Returns the value in `place`, or `None` if it is missing, ambiguous or not text. See [`Place`] for an example.
    #[must_use]
    pub fn text_in(&self, place: &Place) -> Option<Cow<'_, str>> {
        self.read(place).ok().flatten()
    }

    pub(super) fn read(&self, place: &Place) -> Result<Option<Cow<'_, str>>, IdProblem> {
        Ok(match place {
            Place::IdProperty => self.id.as_deref().map(Cow::Borrowed),
            Place::TypeProperty => self.type_name(),
            Place::KeyProperty => self.key.as_deref().map(super::key::identity),
            Place::CorrelationIdProperty => self.correlation_id.as_deref().map(Cow::Borrowed),
            Place::CloudEventId => self.event_id()?.map(Cow::Owned),
            Place::Header(name) => self.header_text(name)?,
            Place::Payload(pointer) => Location::of(place).json_text(self.find(pointer))?,
            Place::Variant(pointer) => Location::of(place).json_text(self.find_variant(pointer))?,
            Place::Parts(parts) => self.joined(parts)?.map(Cow::Owned),
            Place::CloudEventTime => self.attribute("/time")?,
            // The id is not known here. See `created_at`.
            Place::TimeInId | Place::Invalid(_) => None,
            Place::PayloadHash => Some(Cow::Owned(hashed(&self.payload))),
            Place::BrokerId => self.broker_id.as_deref().map(Cow::Borrowed),
        })
    }

    /// Claims store the result, so its format must not change.
    fn joined(&self, parts: &[Place]) -> Result<Option<String>, IdProblem> {
        let mut values = Vec::new();
        for part in parts {
            let Some(value) = self.read(part)? else {
                return Ok(None);
            };
            if value.trim().is_empty() {
                return Err(Location::of(part).unreadable("it is empty or blank"));
            }
            values.push(value.replace('\\', r"\\").replace('|', r"\|"));
        }
        Ok(Some(values.join("|")))
    }

    /// Mistaking an entity's id for the event's id would make all events about that entity duplicates.
    fn check_id_pointer(&self, pointer: &str) -> Result<(), IdProblem> {
        if !self.has_attribute_at(pointer) {
            return Ok(());
        }
        Err(Location::Payload(pointer).unreadable(format_args!(
            "it could refer to the CloudEvent's attribute or to a member of its data; write `payload:/data{pointer}` \
             for the member, or remove the `id` option to use the event's own id"
        )))
    }

    fn check_id_place(&self, place: &Place) -> Result<(), IdProblem> {
        match place {
            Place::Payload(pointer) => self.check_id_pointer(pointer),
            Place::Parts(parts) => parts.iter().try_for_each(|part| self.check_id_place(part)),
            _ => Ok(()),
        }
    }

    fn look_at<'a>(
        &'a self,
        places: &'a [Place],
        added_bytes: usize,
    ) -> Result<(Location<'a>, Cow<'a, str>), IdProblem> {
        for place in places {
            self.check_id_place(place)?;
            if let Some(mut found) = self.read(place)? {
                // No producer controls the length of a joined id.
                if matches!(
                    place,
                    Place::CloudEventId | Place::Parts(_) | Place::BrokerId
                ) && added_bytes + found.len() > MAX_ID_BYTES
                {
                    found = Cow::Owned(hashed(found.as_bytes()));
                }
                return Ok((Location::of(place), found));
            }
        }
        if places.contains(&Place::CloudEventId) {
            cloud_event::is_structured(self)
                .map_err(|why| Location::CloudEvents.unreadable(why))?;
        }
        let searched: Vec<_> = places
            .iter()
            .map(|place| Location::of(place).to_string())
            .collect();
        Err(IdProblem::Missing {
            searched: searched.join(", "),
        })
    }

    fn header_text(&self, name: &str) -> Result<Option<Cow<'_, str>>, IdProblem> {
        Location::Header(name).only_text(self.headers.get_all(name).map(Cow::Borrowed))
    }

    /// Joins `source` and `id`. Claims store the result, so its format must not change.
    fn event_id(&self) -> Result<Option<String>, IdProblem> {
        let Some(id) = self.attribute("/id")? else {
            return Ok(None);
        };
        let Some(source) = self.attribute("/source")? else {
            return Ok(None);
        };
        for (name, part) in [("id", &id), ("source", &source)] {
            if part.trim().is_empty() {
                return Err(Location::Attribute(name).unreadable("it is empty or blank"));
            }
        }
        // The length prefix distinguishes (`a:b`, `c`) from (`a`, `b:c`).
        Ok(Some(format!("{}:{source}:{id}", source.len())))
    }

    /// Returns a CloudEvents attribute. The content type alone selects structured or binary mode.
    pub(super) fn attribute(&self, pointer: &str) -> Result<Option<Cow<'_, str>>, IdProblem> {
        let name = pointer.strip_prefix('/').unwrap_or(pointer);
        let place = Location::Attribute(name);
        if self.is_structured_cloud_event() {
            place.json_text(encoding::plain(self).and_then(|event| pointer::find(&event, pointer)))
        } else {
            place.only_text(cloud_event::attribute(&self.headers, name))
        }
    }
}

/// The location of an id, for error messages. It is formatted only when there is an error.
#[derive(Debug, Clone, Copy)]
enum Location<'a> {
    Property(&'static str),
    Parts(&'a [Place]),
    CloudEvents,
    Attribute(&'a str),
    Header(&'a str),
    Payload(&'a str),
    PayloadHash,
    BrokerId,
}

impl<'a> Location<'a> {
    fn of(place: &'a Place) -> Self {
        match place {
            Place::CloudEventTime => Self::Attribute("time"),
            Place::IdProperty | Place::TimeInId => Self::Property("message id"),
            Place::TypeProperty => Self::Property("message type"),
            Place::KeyProperty => Self::Property("key"),
            Place::CorrelationIdProperty => Self::Property("correlation id"),
            Place::Payload(pointer) | Place::Variant(pointer) => Self::Payload(pointer),
            Place::Parts(parts) => Self::Parts(parts),
            Place::CloudEventId => Self::CloudEvents,
            Place::Header(name) => Self::Header(name),
            Place::PayloadHash => Self::PayloadHash,
            Place::BrokerId => Self::BrokerId,
            Place::Invalid(_) => Self::Property("unknown"),
        }
    }

    /// Returns the values as one string, if they are all equal.
    fn only_text<'v>(
        self,
        mut values: impl Iterator<Item = Cow<'v, [u8]>>,
    ) -> Result<Option<Cow<'v, str>>, IdProblem> {
        let Some(first) = values.next() else {
            return Ok(None);
        };
        if values.any(|other| other != first) {
            return Err(self.ambiguous());
        }
        let text = match first {
            Cow::Borrowed(bytes) => std::str::from_utf8(bytes).ok().map(Cow::Borrowed),
            Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
        };
        text.map(Some)
            .ok_or_else(|| self.unreadable("it is not UTF-8"))
    }

    fn json_text(
        self,
        found: Result<Option<Found>, UnreadablePayload>,
    ) -> Result<Option<Cow<'static, str>>, IdProblem> {
        let kind = match found.map_err(|why| self.unreadable(why))? {
            None | Some(Found::Null) => return Ok(None),
            Some(Found::Text(text)) => return Ok(Some(Cow::Owned(text))),
            Some(Found::Several) => return Err(self.ambiguous()),
            Some(Found::Boolean) => "a boolean",
            Some(Found::Fraction(_)) => "a number with a fraction or an exponent",
            Some(Found::Array) => "an array",
            Some(Found::Object) => "an object",
        };
        Err(self.unreadable(format_args!(
            "{kind} is not a valid id; use a string or an integer"
        )))
    }

    fn ambiguous(self) -> IdProblem {
        IdProblem::Ambiguous {
            place: self.to_string(),
        }
    }

    fn unreadable(self, problem: impl fmt::Display) -> IdProblem {
        IdProblem::Unreadable {
            place: self.to_string(),
            problem: problem.to_string(),
        }
    }
}

impl fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Property(name) => write!(f, "the {name} property"),
            Self::Parts(parts) => {
                let parts = parts.iter().map(|part| Location::of(part).to_string());
                write!(f, "{} together", Vec::from_iter(parts).join(" and "))
            }
            Self::CloudEvents => {
                f.write_str("the CloudEvents attributes `source` and `id` together")
            }
            Self::Attribute(name) => write!(f, "the CloudEvents attribute `{name}`"),
            Self::Header(name) => write!(f, "the header `{name}`"),
            Self::Payload(pointer) => write!(f, "`{pointer}` in the payload"),
            Self::PayloadHash => f.write_str("the hash of the payload"),
            Self::BrokerId => f.write_str(
                "the broker id, which a test or your own loop sets with `Envelope::broker_id(..)`",
            ),
        }
    }
}

/// Returns `true` if a place is missing or null, as opposed to holding a value that is no text.
#[must_use]
pub fn is_absent(envelope: &Envelope, place: &Place) -> bool {
    matches!(envelope.read(place), Ok(None))
}

/// Claims store the result, so its format must not change.
fn hashed(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

fn check(place: Location<'_>, text: &str, tenant: Option<&Tenant>) -> Result<MessageId, IdProblem> {
    let id = match tenant {
        None => MessageId::new(text),
        Some(tenant) => MessageId::new(text).and_then(|id| id.with_tenant(tenant)),
    };
    id.map_err(|problem| IdProblem::Invalid {
        place: place.to_string(),
        problem,
        found: text.to_owned(),
    })
}
