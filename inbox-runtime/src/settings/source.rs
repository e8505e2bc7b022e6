//! The configuration of one source, which decides what its messages are.
//!
//! Only a handler's own options override it, and no source affects another. `Inbox::process` names a source too, which
//! need not have a broker.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::__internal::HandlerSpec;
use inbox_core::adapter::{Peer, Source};
use inbox_core::{Envelope, HandlerError, Place};

use super::format::Format;
use crate::one_or_many::OneOrMany;

/// The source of a message that is passed to `process` without the name of one.
pub(crate) const DIRECT: &str = "direct";

/// A source, with the rules for reading the id, type, key, tenant and body of its messages.
///
/// Pass it to [`InboxBuilder::source`](crate::InboxBuilder::source). There are [recipes](#recipes) for common
/// producers below.
///
/// # Examples
///
/// ```
/// use inbox_runtime::SourceConfig;
///
/// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
/// # let queue = inbox_runtime::brokers::memory::MemoryBroker::new().queue("orders");
/// let orders = SourceConfig::new(queue).id("header:x-id").id_scope("shop");
/// let builder = builder.source("orders", orders);
/// # }
/// ```
///
#[doc = include_str!("../../docs/guide-links.md")]
#[doc = include_str!("../../docs/reference/recipes.md")]
#[derive(Clone)]
#[must_use]
pub struct SourceConfig {
    pub(crate) broker: Option<Arc<dyn Source>>,
    pub(crate) is_local: bool,
    pub(crate) format: Format,
    pub(crate) id: Option<Vec<Place>>,
    /// Overrides the default. `Some(None)` means that the source has no scope.
    pub(crate) scope: Option<Option<String>>,
    /// Overrides the builder's place. `Some(None)` means that the source has no tenants.
    pub(crate) tenant: Option<Option<Place>>,
    /// Overrides the builder's.
    pub(crate) prefetch: Option<usize>,
    pub(crate) redelivery_window: Option<Duration>,
    pub(crate) wants_whole_history: bool,
    pub(crate) ignores_unknown_types: bool,
    pub(crate) is_unordered: bool,
    /// Overrides the adapter's default.
    pub(crate) retries_vary: Option<bool>,
    /// The names of the places that hold the adapter's own id. The test kit replaces the adapter, and keeps these.
    own_id_places: Vec<String>,
}

impl SourceConfig {
    /// Creates a configuration that receives from `source`, and keeps its defaults.
    pub fn new(source: impl Source) -> Self {
        let places = source.id_places().into_iter().map(|it| it.to_string());
        Self {
            own_id_places: places.chain(source.id_origin()).collect(),
            broker: Some(Arc::new(source)),
            ..Self::without_broker()
        }
    }

    /// Creates a source that receives nothing itself.
    ///
    /// Its messages come from [`process`](crate::Inbox::process) calls that [name it](crate::ProcessRequest::source),
    /// or were stored under its name by another process. By default, the id is that of a CloudEvent, or else
    /// [`Envelope::id`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::SourceConfig;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// // An event that the webhook `stripe` has already delivered is a duplicate.
    /// let builder = builder.source("backfill", SourceConfig::without_broker().id_scope("stripe"));
    /// # }
    /// ```
    pub const fn without_broker() -> Self {
        Self {
            broker: None,
            is_local: false,
            format: Format::new(),
            id: None,
            scope: None,
            tenant: None,
            prefetch: None,
            redelivery_window: None,
            wants_whole_history: false,
            ignores_unknown_types: false,
            is_unordered: false,
            retries_vary: None,
            own_id_places: Vec::new(),
        }
    }

    /// Creates the source of a consumer's [local messages](crate::guide::local_messages).
    ///
    /// Give it the consumer's name, which is also the destination of those messages. Other consumers cannot read it.
    ///
    /// The inbox then runs a relay for local messages, even without [`relay`](crate::InboxBuilder::relay).
    ///
    /// A local message has the id, tenant, type and key that it was published with. `build()` therefore rejects the
    /// methods and handler options that would read them from another place.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::SourceConfig;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// // `tx.publish("receipts", ..).local()` reaches the handlers with `consumer = "receipts"`.
    /// let builder = builder.source("receipts", SourceConfig::local());
    /// # }
    /// ```
    pub fn local() -> Self {
        Self {
            is_local: true,
            ..Self::without_broker()
        }
    }

    /// Reads the message id from the first of these [places](Place) that is present.
    ///
    /// Defaults to [the source's places](crate::guide::sources#message-ids). A handler's `id` option takes precedence.
    ///
    /// Use only values that the producer keeps the same on every retry, or [`Place::BrokerId`] if it sends none.
    /// `build()` rejects headers that a broker sets. Once a message has been identified, it also rejects a change until
    /// [an operator accepts it](crate::guide::deploying#consumer-records).
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.id(["header:x-event-id", "(payload:/order|payload:/version)"]);
    /// ```
    pub fn id<Form>(mut self, places: impl OneOrMany<Place, Form>) -> Self {
        self.id = Some(places.into_vec());
        self
    }

    /// Reads the message type, which handlers select with `on`, from the first of these places that holds text.
    ///
    /// Defaults to the broker's type property. If no place holds text, a CloudEvent keeps its `type` attribute, and any
    /// other message has no type. If the search reaches a payload that is not valid JSON, and no handler takes the
    /// message, it is dead-lettered as undecodable. If other encodings share the source, list their header first.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.message_type("header:__TypeId__");
    /// ```
    pub fn message_type<Form>(mut self, places: impl OneOrMany<Place, Form>) -> Self {
        self.format.message_type = Some(places.into_vec());
        self
    }

    /// Acknowledges and drops each new delivery whose type no handler of this source takes. By default, it is
    /// dead-lettered.
    ///
    /// Use this for a topic that you share with other teams. Such deliveries are
    /// [counted](crate::monitor::Counts::ignored), and nothing is stored. A message whose type is missing or unreadable
    /// is still dead-lettered, and a stored, parked or replayed message is never dropped.
    ///
    /// Messages are still [kept](crate::guide::deploying#adding-and-removing-subscriptions) for another build that takes
    /// them. **A type that no build has ever taken is dropped,** as with a typo in the `on` of a new handler.
    ///
    /// `build()` rejects this for a local source. On NATS, where a message without a
    /// type otherwise has its subject as one, you must also call [`message_type`](Self::message_type).
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.message_type("header:x-event").ignore_unknown_types();
    /// ```
    pub const fn ignore_unknown_types(mut self) -> Self {
        self.ignores_unknown_types = true;
        self
    }

    /// Declares whether copies of one message can have different payloads, for example because of a new timestamp.
    ///
    /// By default, a message with a known id and another payload is dead-lettered as
    /// [a collision](crate::guide::sources#two-messages-with-the-same-id). With this option, it is dropped as a
    /// duplicate, and only [counted](crate::monitor::Counts::collisions). **Set it only if you are sure of the id,
    /// because another message of that type with that id is then dropped.** So is a correction of a dead letter, unless
    /// you [forget](crate::guide::failures#copies-of-a-failed-message) that first. Another type is still a collision,
    /// but steps record none, so give the steps of each type their own names.
    ///
    /// Defaults to `false`, except for a handler that reads a Stripe webhook's own id, without a transform. `build()`
    /// rejects this for a local source.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.id("header:x-event-id").retries_vary(true);
    /// ```
    pub const fn retries_vary(mut self, vary: bool) -> Self {
        self.retries_vary = Some(vary);
        self
    }

    /// Reads the key from the first of these places that holds text. Defaults to the broker's key.
    ///
    /// The key orders messages for handlers with `order_by = "key"`, and on sources that order by key, such as Kafka.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.key("(header:x-region|payload:/account)");
    /// ```
    pub fn key<Form>(mut self, places: impl OneOrMany<Place, Form>) -> Self {
        self.format.key = Some(places.into_vec());
        self
    }

    /// Declares that the order of this source's messages does not matter.
    ///
    /// By default, [an ordering key keeps its order](crate::guide::ordering), and `build()` rejects one on a source
    /// that is known to reorder messages. With this option, the key of an inline handler only keeps its messages from
    /// running at the same time in one process, and later ones overtake a retry. A stored handler still runs a key's
    /// messages in the order in which they were stored. In both modes, a failing transform no longer
    /// [holds](Self::max_hold) the source.
    ///
    /// Use it for webhooks, and if `order_by` only serves to avoid lock contention.
    ///
    /// # Examples
    ///
    /// ```
    /// # let queue = inbox_runtime::brokers::memory::MemoryBroker::new().queue("orders");
    /// let source = inbox_runtime::SourceConfig::new(queue).unordered();
    /// ```
    pub const fn unordered(mut self) -> Self {
        self.is_unordered = true;
        self
    }

    /// Reads this source's tenants from another place than [the builder's](crate::InboxBuilder::tenant).
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.tenant("payload:/account");
    /// ```
    pub fn tenant(mut self, place: impl Into<Place>) -> Self {
        self.tenant = Some(Some(place.into()));
        self
    }

    /// Declares that this source's messages belong to no tenant, like the ticks of a schedule.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.without_tenant();
    /// ```
    pub fn without_tenant(mut self) -> Self {
        self.tenant = Some(None);
        self
    }

    /// Prefixes every message id with `scope/`.
    ///
    /// Use this when one consumer reads several sources whose producers might choose the same id for different
    /// messages. Sources with the same scope share their ids. The scope must be 1 to 64 bytes long and cannot contain
    /// `/`. By default, an HTTP endpoint uses its source name, and other sources have no scope.
    ///
    /// **The scope is part of the stored id,** so `build()` rejects a change until [an operator accepts
    /// it](crate::guide::deploying#consumer-records). When you add a second source, give only the new one a scope.
    /// Choose a scope that no unscoped id starts with.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.id_scope("eu");
    /// ```
    pub fn id_scope(mut self, scope: impl Into<String>) -> Self {
        self.scope = Some(Some(scope.into()));
        self
    }

    /// Removes the default [scope](Self::id_scope) of an HTTP endpoint, so that it can share the ids of a queue.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.without_id_scope();
    /// ```
    pub fn without_id_scope(mut self) -> Self {
        self.scope = Some(None);
        self
    }

    /// Sets the maximum number of this source's unacknowledged deliveries. Defaults to
    /// [the builder's](crate::InboxBuilder::prefetch).
    ///
    /// Unlike the builder's, it limits neither other sources nor the messages that wait in the database. A source with
    /// a prefetch of 1 can therefore [keep the producer's order](crate::guide::ordering#sources-that-keep-the-order)
    /// while its stored messages run concurrently. It has no effect on a source without a broker.
    ///
    /// `build()` fails if it is 0, or smaller than the batch size of one of the source's inline handlers.
    ///
    /// # Examples
    ///
    /// ```
    /// # let queue = inbox_runtime::brokers::memory::MemoryBroker::new().queue("orders");
    /// let source = inbox_runtime::SourceConfig::new(queue).prefetch(1);
    /// ```
    pub const fn prefetch(mut self, deliveries: usize) -> Self {
        self.prefetch = Some(deliveries);
        self
    }

    /// Declares how long after its first delivery a message can arrive again, even after an ack.
    ///
    /// Include manual redeliveries, such as replaying a dead-letter queue or resetting offsets. `build()` fails unless
    /// the [retention](crate::InboxBuilder::retention) is at least an hour longer than the window.
    ///
    /// Defaults to [the window that the source reports](crate::guide::retention#redelivery-windows). You can declare a
    /// shorter one for Kafka, NATS and HTTP endpoints. For other sources, the longer of the two applies. You must
    /// declare a window if the source is not allowed to read the broker's.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.redelivery_window(std::time::Duration::from_hours(7 * 24));
    /// ```
    pub const fn redelivery_window(mut self, window: Duration) -> Self {
        self.redelivery_window = Some(window);
        self
    }

    /// Lets a new service start at the oldest message of a Kafka topic or a stream, however old that is.
    ///
    /// By default, a source without a position at the broker stays closed, with an alert, if its first message is older
    /// than the [retention](crate::InboxBuilder::retention). That message may have been processed, and its claim
    /// purged.
    ///
    /// The option has no effect once the purge has removed claims of one of the source's consumers, so it can stay in
    /// the code. Do not use it for a ported service, whose earlier messages have no claims.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.whole_history();
    /// ```
    pub const fn whole_history(mut self) -> Self {
        self.wants_whole_history = true;
        self
    }

    /// Sets the size in bytes up to which a payload with a `content-encoding` is decompressed. Defaults to 1 MiB.
    ///
    /// A larger message is dead-lettered, and can be replayed after you have raised the limit. The limit also applies
    /// to stored, parked and replayed messages of this source, but not to payloads that arrive uncompressed.
    ///
    /// A few hundred bytes can expand to this size, and decoding can take a hundred times as much memory, in each
    /// worker. Keep the limit low if you do not trust every producer.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.max_decompressed_size(8 * 1024 * 1024);
    /// ```
    pub const fn max_decompressed_size(mut self, bytes: usize) -> Self {
        self.format.max_decompressed_size = Some(bytes);
        self
    }

    /// Rewrites each message before it is identified, outside any transaction. A source can have one transform.
    ///
    /// Handlers and this source's places see the result. You must also call [`id`](Self::id), with
    /// [`Place::IdProperty`] if the transform sets [`Envelope::id`]. The inbox stores only the original, and transforms
    /// it again whenever it reads it from the database. **The transform must give a message the same id every time.**
    ///
    /// If a webhook's sender signs its ids, the transform sees no [unsigned headers](Envelope::unsigned_headers).
    ///
    /// A [rejection](HandlerError::reject) or a panic dead-letters the message. After any other error, the message
    /// [waits](crate::guide::formats#when-a-transform-fails) without spending an attempt.
    ///
    /// The error type is fixed, so that a closure needs no annotation. To use a function that returns another one, such
    /// as `anyhow::Result`, write `|envelope| async { Ok(decrypt(envelope).await?) }`. Its rejections still apply.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// # use inbox_runtime::HandlerError;
    /// let source = source.id("header:id").transform(|envelope| async move {
    ///     let inner = envelope.text_at("/json").ok_or_else(|| HandlerError::reject("`json` is missing"))?;
    ///     Ok(envelope.with_body(inner))
    /// });
    /// ```
    pub fn transform<F>(mut self, transform: impl Fn(Envelope) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Envelope, HandlerError>> + Send + 'static,
    {
        self.format
            .transforms
            .push(Arc::new(move |envelope| Box::pin(transform(envelope))));
        self
    }

    /// Sets how long one call of the transform may take before it is dropped and retried. Defaults to 10 seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.transform_timeout(std::time::Duration::from_secs(30));
    /// ```
    pub const fn transform_timeout(mut self, timeout: Duration) -> Self {
        self.format.timeout = timeout;
        self
    }

    /// Sets how long a message whose transform keeps failing may hold up its source. Defaults to 15 minutes.
    ///
    /// This applies only if a handler has an ordering key, and the source is not [`unordered`](Self::unordered). When
    /// the time is up, the message is dead-lettered and later ones overtake it. Pass `Duration::MAX` to keep the order
    /// however long it takes.
    ///
    /// # Examples
    ///
    /// ```
    /// # let source = inbox_runtime::SourceConfig::without_broker();
    /// let source = source.max_hold(std::time::Duration::MAX);
    /// ```
    pub const fn max_hold(mut self, time: Duration) -> Self {
        self.format.max_hold = Some(time);
        self
    }

    /// Returns `true` if a handler takes messages from this source, which has this `name`.
    pub(crate) fn reaches(&self, name: &str, spec: &HandlerSpec) -> bool {
        (spec.from.is_empty() || spec.from.contains(&name))
            && (!self.is_local || spec.consumer == name)
    }

    /// Returns the places to search for an id.
    pub(crate) fn id_places(&self) -> Vec<Place> {
        match (&self.id, &self.broker) {
            (Some(places), _) => places.clone(),
            (None, Some(broker)) => broker.id_places(),
            (None, None) if self.is_local => vec![Place::IdProperty],
            (None, None) => vec![Place::CloudEventId, Place::IdProperty],
        }
    }

    /// An HTTP endpoint is scoped by default, because a sender uses the same event id for all of its endpoints.
    pub(crate) fn scope<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        match &self.scope {
            Some(scope) => scope.as_deref(),
            None => (self.peer()? != Peer::Broker).then_some(name),
        }
    }

    /// Returns `true` if messages can have a broker id. Without a broker, the caller of `process` sets it.
    pub(crate) fn has_broker_ids(&self) -> bool {
        let broker = self.broker.as_ref();
        broker.is_none_or(|broker| broker.capabilities().has_broker_ids)
    }

    /// Returns `true` if another payload is a copy for a handler with this `id` option.
    ///
    /// An adapter vouches only for its own id. A transform could put anything in that place.
    pub(crate) fn forgives_payloads(&self, id: Option<&Place>) -> bool {
        let named = id.map(std::slice::from_ref).or(self.id.as_deref());
        let is_own = |place: &Place| self.own_id_places.contains(&place.to_string());
        let has_own_id =
            !self.format.has_transform() && named.unwrap_or_default().iter().all(is_own);
        self.has_varying_retries() && (has_own_id || self.retries_vary.is_some())
    }

    pub(crate) fn has_varying_retries(&self) -> bool {
        let of_adapter = || Some(self.broker.as_ref()?.capabilities().retries_vary);
        self.retries_vary.or_else(of_adapter).unwrap_or(false)
    }

    pub(crate) fn peer(&self) -> Option<Peer> {
        Some(self.broker.as_ref()?.capabilities().peer)
    }
}

/// Returns the call that gives a source this scope, for error messages.
pub(crate) fn scope_call(scope: Option<&str>) -> String {
    match scope {
        Some(scope) => format!("`.id_scope({scope:?})`"),
        None => "`.without_id_scope()`".to_owned(),
    }
}

/// A [`Source`] or a [`SourceConfig`], as the argument of [`InboxBuilder::source`](crate::InboxBuilder::source).
// With `Into`, the compiler would not show this message.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a source of messages",
    label = "not a source",
    note = "create a source with one of the adapters in `inbox_runtime::brokers`, for example `RabbitMq::new(\"amqp://localhost\").queue(\"orders\")`"
)]
pub trait IntoSourceConfig {
    /// Returns the configuration, which for a plain source has its defaults.
    fn into_source_config(self) -> SourceConfig;
}

impl IntoSourceConfig for SourceConfig {
    fn into_source_config(self) -> Self {
        self
    }
}

#[diagnostic::do_not_recommend]
impl<S: Source> IntoSourceConfig for S {
    fn into_source_config(self) -> SourceConfig {
        SourceConfig::new(self)
    }
}

impl fmt::Debug for SourceConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceConfig")
            .field("system", &self.broker.as_deref().map(Source::system))
            .field("is_local", &self.is_local)
            .field("id", &self.id)
            .field("scope", &self.scope)
            .field("message_type", &self.format.message_type)
            .field("key", &self.format.key)
            .field("tenant", &self.tenant)
            .field("has_transform", &self.format.has_transform())
            .finish_non_exhaustive()
    }
}
