//! How to read the messages of one source.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::{Envelope, HandlerError, Place, Source};

type Transform =
    dyn Fn(Envelope) -> BoxFuture<'static, Result<Envelope, HandlerError>> + Send + Sync;

/// Describes how to read the id, type, key and body of a source's messages.
///
/// Pass it to [`InboxBuilder::format`](crate::InboxBuilder::format). The [guide](crate::guide::formats) has recipes for
/// common producers.
///
/// # Examples
///
/// ```
/// use inbox_runtime::{Format, Place};
///
/// let format = Format::new().id([Place::payload("/id")]).message_type([Place::payload("/detail-type")]);
/// ```
#[derive(Clone)]
#[must_use]
pub struct Format {
    pub(crate) id: Option<Vec<Place>>,
    pub(crate) message_type: Option<Vec<Place>>,
    pub(crate) key: Option<Vec<Place>>,
    /// Overrides the builder's place. `Some(None)` means that the source has no tenants.
    pub(crate) tenant: Option<Option<Place>>,
    /// The checks reject more than one.
    pub(crate) transforms: Vec<Arc<Transform>>,
    pub(crate) timeout: Duration,
    /// `None` in the test kit, which parks every message that has to wait.
    pub(crate) max_hold: Option<Duration>,
}

impl Format {
    /// Creates a format that keeps the source's defaults.
    pub const fn new() -> Self {
        Self {
            id: None,
            message_type: None,
            key: None,
            tenant: None,
            transforms: Vec::new(),
            timeout: Duration::from_secs(10),
            max_hold: Some(Duration::from_mins(15)),
        }
    }

    /// Reads the message id from the first of these places that is present.
    ///
    /// Defaults to [the source's places](crate::guide::sources#message-ids). A handler's `id` option takes precedence.
    ///
    /// Use only values that the producer keeps the same on every retry. `build()` rejects those that a broker sets, and
    /// rejects a change until [an operator accepts it](crate::guide::operating#consumer-records).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Format, Place};
    /// let order_and_version = Place::parts([Place::payload("/order"), Place::payload("/version")]);
    /// let format = Format::new().id([Place::header("x-event-id"), order_and_version]);
    /// ```
    pub fn id(mut self, places: impl IntoIterator<Item = Place>) -> Self {
        self.id = Some(places.into_iter().collect());
        self
    }

    /// Reads the message type, which handlers select with `on`, from the first of these places that holds text.
    ///
    /// Defaults to the broker's type property. If no place holds text, a CloudEvent keeps its `type` attribute, and any
    /// other message has no type.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Format, Place};
    /// let format = Format::new().message_type([Place::header("__TypeId__")]);
    /// ```
    pub fn message_type(mut self, places: impl IntoIterator<Item = Place>) -> Self {
        self.message_type = Some(places.into_iter().collect());
        self
    }

    /// Reads the key from the first of these places that holds text. Defaults to the broker's key.
    ///
    /// The key orders messages for handlers with `order_by = "key"`, and on sources that order by key, such as Kafka.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Format, Place};
    /// let format = Format::new().key([Place::parts([Place::header("x-region"), Place::payload("/account")])]);
    /// ```
    pub fn key(mut self, places: impl IntoIterator<Item = Place>) -> Self {
        self.key = Some(places.into_iter().collect());
        self
    }

    /// Reads this source's tenants from another place than [the builder's](crate::InboxBuilder::tenant).
    ///
    /// Pass `None` if its messages belong to no tenant, like the ticks of a schedule.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Format, Place};
    /// let stripe = Format::new().tenant(Place::payload("/account"));
    /// let nightly = Format::new().tenant(None);
    /// ```
    pub fn tenant(mut self, place: impl Into<Option<Place>>) -> Self {
        self.tenant = Some(place.into());
        self
    }

    /// Rewrites each message before it is identified, outside any transaction. A format can have one transform.
    ///
    /// Handlers and this format's places see the result. You must also call [`id`](Self::id), with
    /// [`Place::IdProperty`] if the transform sets [`Envelope::id`]. The inbox stores only the original, and transforms
    /// it again whenever it reads it from the database. **The transform must give a message the same id every time.**
    ///
    /// A [rejection](HandlerError::reject) or a panic dead-letters the message. After any other error, the message
    /// [waits](crate::guide::formats#when-a-transform-fails) without spending an attempt.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Format, HandlerError, Place};
    /// let format = Format::new().id([Place::header("id")]).transform(|envelope| async move {
    ///     let inner = envelope.text_at("/json").ok_or_else(|| HandlerError::reject("`json` is missing"))?;
    ///     Ok(envelope.with_body(inner))
    /// });
    /// ```
    pub fn transform<F>(mut self, transform: impl Fn(Envelope) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Envelope, HandlerError>> + Send + 'static,
    {
        self.transforms
            .push(Arc::new(move |envelope| Box::pin(transform(envelope))));
        self
    }

    /// Sets how long one call of the transform may take before it is dropped and retried. Defaults to 10 seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// let format = inbox_runtime::Format::new().timeout(std::time::Duration::from_secs(30));
    /// ```
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets how long a message whose transform keeps failing may hold up its source. Defaults to 15 minutes.
    ///
    /// This applies only to a source with an ordered handler in stored mode. When the time is up, the message is
    /// dead-lettered and later ones overtake it. Pass `Duration::MAX` to keep the order however long it takes.
    ///
    /// # Examples
    ///
    /// ```
    /// let format = inbox_runtime::Format::new().max_hold(std::time::Duration::MAX);
    /// ```
    pub const fn max_hold(mut self, time: Duration) -> Self {
        self.max_hold = Some(time);
        self
    }

    /// Returns the places to search for an id. By default, every broker source prefers the id of a CloudEvent.
    pub(crate) fn id_places(&self, source: Option<&dyn Source>) -> Vec<Place> {
        let places = self.id.clone().or_else(|| source.map(Source::id_places));
        places.unwrap_or_else(|| vec![Place::CloudEventId, Place::IdProperty])
    }

    pub(crate) const fn has_transform(&self) -> bool {
        !self.transforms.is_empty()
    }

    /// Returns `true` if handlers get another envelope than the one that was delivered.
    pub(crate) const fn changes_envelopes(&self) -> bool {
        self.has_transform() || self.message_type.is_some() || self.key.is_some()
    }

    /// Sets the type and the key from their places.
    pub(crate) fn resolve(&self, mut envelope: Envelope) -> Envelope {
        let first = |places: &Vec<Place>| {
            places
                .iter()
                .find_map(|place| envelope.text_in(place))
                .map(Cow::into_owned)
        };
        let (message_type, key) = (
            self.message_type.as_ref().map(first),
            self.key.as_ref().map(first),
        );
        envelope.message_type = message_type.unwrap_or(envelope.message_type);
        envelope.key = key.unwrap_or(envelope.key);
        envelope
    }
}

impl Default for Format {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Format")
            .field("id", &self.id)
            .field("message_type", &self.message_type)
            .field("key", &self.key)
            .field("tenant", &self.tenant)
            .field("has_transform", &self.has_transform())
            .finish_non_exhaustive()
    }
}
