//! The routing table: which consumer takes which messages, and how it identifies them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;

use inbox_core::__internal::HandlerSpec;
use inbox_core::Place;
use inbox_core::adapter::Source;
use serde::{Deserialize, Serialize};

use super::source::SourceConfig;

/// Takes the place of the id in the rule of a local source.
const AS_PUBLISHED: &str = "published";

/// A consumer, a source, and a message type that the consumer receives from that source.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for unused in admin.status().await?.unused_subscriptions {
///     println!("{} has received no {:?}", unused.consumer, unused.message_type);
/// }
/// # Ok(()) }
/// ```
// Other versions read this from the database, so fields may only be added.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Subscription {
    /// The consumer's name.
    pub consumer: String,
    /// The source's name, or `None` in a worker that takes the stored messages of any source.
    pub source: Option<String>,
    /// The message type, or `None` for all types.
    #[serde(rename = "type")]
    pub message_type: Option<String>,
}

impl Subscription {
    pub(crate) fn matches(&self, source: &str, message_type: Option<&str>) -> bool {
        self.source.as_deref().is_none_or(|own| own == source)
            && (self.message_type.is_none() || self.message_type.as_deref() == message_type)
    }
}

/// Everything that determines the id under which a message is claimed.
///
/// Rules are recorded per consumer. A new field must have a default that means "as before", and must appear in the
/// manifest only if it differs from that default.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct IdRule {
    /// The places that may hold the id, in the order in which they are tried.
    id: String,
    scope: Option<String>,
    /// The handler's `created_at` option.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    created_at: Option<String>,
    /// Whether the id is read from the result of a transform.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    transform: bool,
    /// The place of the tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    /// The parts that a later version has recorded, as JSON. They may have gone into its ids, so such a rule equals
    /// none of ours. Otherwise, a rollback would miss that version's claims and run its messages again.
    #[serde(skip)]
    unknown: BTreeMap<String, String>,
}

impl IdRule {
    /// Combines a handler's options with the configuration of the source `name`. The texts must not change.
    pub(crate) fn new(
        spec: &HandlerSpec,
        name: &str,
        source: &SourceConfig,
        tenant: Option<&Place>,
    ) -> Self {
        let created_at = spec.created_at.map(Place::to_string);
        if source.is_local {
            return Self {
                id: AS_PUBLISHED.to_owned(),
                scope: None,
                created_at,
                transform: false,
                tenant: None,
                unknown: BTreeMap::new(),
            };
        }
        let places = spec
            .id
            .map_or_else(|| source.id_places(), |place| vec![place.clone()]);
        let origin = source.broker.as_deref().and_then(Source::id_origin);
        Self {
            id: names(&places, origin.as_deref()).join(","),
            scope: source.scope(name).map(str::to_owned),
            created_at,
            transform: source.format.has_transform(),
            tenant: tenant.map(Place::to_string),
            unknown: BTreeMap::new(),
        }
    }
}

/// Names each place. `origin` replaces the name of the id property.
fn names(places: &[Place], origin: Option<&str>) -> Vec<String> {
    let name = |place: &Place| match (place, origin) {
        (Place::IdProperty, Some(origin)) => origin.to_owned(),
        (Place::Parts(parts), _) => format!("({})", names(parts, origin).join("|")),
        _ => place.to_string(),
    };
    places.iter().map(name).collect()
}

/// One line of the manifest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RoutingEntry {
    #[serde(flatten)]
    pub(crate) subscription: Subscription,
    /// `None` in a process that only works on messages that other processes have identified and stored.
    #[serde(flatten)]
    pub(crate) id_rule: Option<IdRule>,
}

impl RoutingEntry {
    /// Parses an item of a consumer's record, including the parts that this version does not know.
    pub(crate) fn from_record(item: &serde_json::Value) -> Option<Self> {
        let mut entry = Self::deserialize(item).ok()?;
        let known = serde_json::json!(entry);
        if let Some(rule) = &mut entry.id_rule {
            for (name, value) in item.as_object()? {
                if known.get(name).is_none() && !value.is_null() {
                    rule.unknown.insert(name.clone(), value.to_string());
                }
            }
        }
        Some(entry)
    }

    /// Returns `true` if the entry has an id rule, and this version knows all its parts.
    pub(crate) fn is_understood(&self) -> bool {
        let rule = self.id_rule.as_ref();
        rule.is_some_and(|rule| rule.unknown.is_empty())
    }

    /// Returns `true` if messages get a creation time.
    pub(crate) fn has_created_at(&self) -> bool {
        self.id_rule
            .as_ref()
            .is_some_and(|rule| rule.created_at.is_some())
    }

    pub(crate) fn is_local(&self) -> bool {
        let rule = self.id_rule.as_ref();
        rule.is_some_and(|rule| rule.id == AS_PUBLISHED)
    }

    pub(crate) fn has_tenant(&self) -> bool {
        self.id_rule
            .as_ref()
            .is_some_and(|rule| rule.tenant.is_some())
    }

    pub(crate) fn scope(&self) -> Option<&str> {
        self.id_rule.as_ref()?.scope.as_deref()
    }

    pub(crate) fn with_scope(mut self, scope: Option<&str>) -> Self {
        if let Some(rule) = &mut self.id_rule {
            rule.scope = scope.map(str::to_owned);
        }
        self
    }

    pub(crate) fn without_time(&self) -> Self {
        let mut entry = self.clone();
        if let Some(rule) = &mut entry.id_rule {
            rule.created_at = None;
        }
        entry
    }

    /// Returns `true` if both entries give a message the same id.
    pub(crate) fn identifies_like(&self, other: &Self) -> bool {
        self.id_rule == other.id_rule
    }
}

impl fmt::Display for RoutingEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Subscription {
            consumer,
            source,
            message_type,
        } = &self.subscription;
        write!(f, "consumer={}", Value(consumer))?;
        for (key, value) in [("source", source), ("type", message_type)] {
            match value {
                Some(value) => write!(f, " {key}={}", Value(value))?,
                None => write!(f, " {key}=*")?,
            }
        }
        if let Some(IdRule {
            id,
            scope,
            created_at,
            transform,
            tenant,
            unknown,
        }) = &self.id_rule
        {
            write!(f, " id={}", Value(id))?;
            if *transform {
                f.write_str(" transform=true")?;
            }
            if let Some(scope) = scope {
                write!(f, " scope={}", Value(scope))?;
            }
            if let Some(place) = tenant {
                write!(f, " tenant={}", Value(place))?;
            }
            if let Some(from) = created_at {
                write!(f, " created_at={}", Value(from))?;
            }
            for (name, json) in unknown {
                write!(f, " {}={json}", Value(name))?;
            }
        }
        Ok(())
    }
}

/// Displays a value as it is, or as a JSON string if it could be misread.
struct Value<'a>(&'a str);

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.,:/".contains(c);
        if !self.0.is_empty() && self.0.chars().all(is_plain) {
            f.write_str(self.0)
        } else {
            write!(f, "{}", serde_json::Value::from(self.0))
        }
    }
}

/// Counts the deliveries that were routed to one subscription since the inbox was built.
pub(crate) struct SubscriptionCounter {
    pub(crate) subscription: Subscription,
    pub(crate) deliveries: AtomicU64,
}
