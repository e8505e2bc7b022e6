//! An endpoint: a source for the inbox and a route for the server.

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::http::request::Parts;
use axum::routing::MethodFilter;
use inbox_core::{Assignment, Capabilities, IdSource, Reservation, Source, SourceError};

use super::assignment::Requests;
use super::route;
use super::scheme::{Scheme, Unverified};
use super::settings::{Access, Settings, TypeFrom};
use crate::brokers::common::sole_reader;

/// One HTTP endpoint: give its [`router`](Self::router) to a server, and itself to the inbox as a source.
///
/// Clones share their requests. The [guide](crate::guide::webhooks) has whole examples and every status code.
///
/// ```
/// use inbox_runtime::brokers::webhooks::{GitHub, Webhook};
///
/// # let (secret, old_secret) = ("new", "old");
/// let github = Webhook::new("/github", GitHub::new(secret).or_secret(old_secret)).max_body(25 << 20);
/// let app: axum::Router = axum::Router::new().nest("/hooks", github.router());
/// ```
#[derive(Clone)]
pub struct Webhook {
    settings: Settings,
    requests: Arc<Requests>,
}

impl Webhook {
    /// An endpoint for requests that are signed by `scheme`. `build()` reports what is wrong with either.
    ///
    /// `path` begins with `/`. It is logged, so it is no place for a secret.
    #[must_use]
    pub fn new(path: impl Into<String>, scheme: impl Scheme) -> Self {
        Self::with(path.into(), Access::Sender(Arc::new(scheme)))
    }

    /// An endpoint that **believes every request**: whoever reaches it can run its handlers, and use up the ids of
    /// messages to come. Put your own authentication in front of it.
    #[must_use]
    pub fn unverified(path: impl Into<String>) -> Self {
        Self::new(path, Unverified)
    }

    /// An endpoint of your own API: a client that repeats its `Idempotency-Key` gets the first
    /// [`Response`](crate::Response) again.
    ///
    /// `caller` names who is asking, usually by an extension that your authentication middleware has set. `None` or an
    /// empty name is answered with 401. The name must be unique across tenants and the same on a repeat: an account's id,
    /// not its token.
    ///
    /// A key counts for one caller, method, path and query, so nobody gets another's answer. The message type is the
    /// method, and handlers find the rest in the headers [`CALLER`](crate::brokers::webhooks::CALLER) and
    /// [`PATH`](crate::brokers::webhooks::PATH). A segment `{name}` of `path` matches any.
    #[must_use]
    pub fn idempotent(
        path: impl Into<String>,
        caller: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self::with(path.into(), Access::Client(Arc::new(caller)))
    }

    fn with(path: String, access: Access) -> Self {
        Self {
            settings: Settings::new(path, access),
            requests: Arc::default(),
        }
    }

    /// The methods that it takes. Default POST; others are answered with 405.
    #[must_use]
    pub const fn methods(mut self, methods: MethodFilter) -> Self {
        self.settings.methods = methods;
        self
    }

    /// Looks for the message id in these places, in this order, instead of [the scheme's](Scheme::id_sources). The
    /// sender must repeat it on every retry. For an id in the body, give the handler `id = "payload:/id"`.
    #[must_use]
    pub fn id_from(mut self, places: impl IntoIterator<Item = IdSource>) -> Self {
        self.settings.id_sources = places.into_iter().collect();
        self
    }

    /// Looks for the message id in this header and nowhere else.
    #[must_use]
    pub fn id_header(self, name: impl Into<String>) -> Self {
        self.id_from([IdSource::Header(name.into())])
    }

    /// Takes the message type, by which handlers choose with `on`, from this header.
    #[must_use]
    pub fn type_header(mut self, name: impl Into<String>) -> Self {
        self.settings.type_from = Some(TypeFrom::Header(name.into()));
        self
    }

    /// Takes the message type from this JSON pointer into the body, such as `/event`.
    #[must_use]
    pub fn type_pointer(mut self, pointer: impl Into<String>) -> Self {
        self.settings.type_from = Some(TypeFrom::Pointer(pointer.into()));
        self
    }

    /// Lets handlers see this header, also in options such as `order_by = "header:.."`.
    ///
    /// Headers are stored with their message, and any of them may be a credential. So by default only these are kept:
    /// those of id and type, those that the scheme names, `ce-*`, `traceparent`, `tracestate` and `idempotency-key`.
    #[must_use]
    pub fn keep_header(mut self, name: impl Into<String>) -> Self {
        self.settings.kept_headers.push(name.into());
        self
    }

    /// The largest body, in bytes, both as it is sent and inflated; beyond it, 413. Default 1 MiB. Nothing is inflated to
    /// more than 16 MiB.
    #[must_use]
    pub const fn max_body(mut self, bytes: usize) -> Self {
        self.settings.max_body = bytes;
        self
    }

    /// How many bytes of verified requests may wait for the inbox, each counted as 16 KiB at least; beyond it, 503.
    /// Default 64 MiB, so 4096 requests. Bodies of more than 64 KiB that are still arriving have as much room again.
    #[must_use]
    pub const fn max_buffered(mut self, bytes: usize) -> Self {
        self.settings.max_buffered = bytes;
        self
    }

    /// How long a whole body may take to arrive; after that, 408. Default 10 seconds.
    #[must_use]
    pub const fn body_timeout(mut self, limit: Duration) -> Self {
        self.settings.body_timeout = limit;
        self
    }

    /// How long a request waits for the inbox; after that, 503. Default 30 seconds. A handler that has begun runs on, and
    /// if it commits, the repeat is a duplicate.
    #[must_use]
    pub const fn deadline(mut self, limit: Duration) -> Self {
        self.settings.deadline = limit;
        self
    }

    /// For how long a request can be repeated. `build()` refuses a [retention](crate::InboxBuilder::retention) that does
    /// not outlast it. Default 30 days, which is how long Stripe lets people resend an event; 24 hours for an
    /// [idempotent](Self::idempotent) endpoint.
    #[must_use]
    pub const fn redelivery_window(mut self, window: Duration) -> Self {
        self.settings.redelivery_window = window;
        self
    }

    /// The route, with the options that are set so far: [`serve`](crate::brokers::webhooks::serve) it, or merge or nest it
    /// into your own router. Middleware must leave a signed body as it is.
    ///
    /// It is empty if the path is one that `build()` refuses.
    pub fn router<S: Clone + Send + Sync + 'static>(&self) -> Router<S> {
        route::router(&self.settings, Arc::clone(&self.requests))
    }
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook")
            .field("path", &self.settings.path)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Source for Webhook {
    fn system(&self) -> &'static str {
        "http"
    }

    /// Any delay fits into `Retry-After`.
    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
            .peer(self.settings.peer())
            .max_delay(Duration::MAX)
            .counts_nacks(false)
            .redelivery_window(self.settings.redelivery_window)
            .redelivery_setting("Webhook::redelivery_window")
            .max_payload(self.settings.max_body as u64)
    }

    fn id_sources(&self) -> Vec<IdSource> {
        self.settings.id_sources.clone()
    }

    fn problems(&self) -> Vec<String> {
        self.settings.problems()
    }

    fn reservations(&self) -> Vec<Reservation> {
        let endpoint = format!("the endpoint `{}`", self.settings.path);
        vec![sole_reader(Arc::as_ptr(&self.requests), &endpoint)]
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        Ok(self.requests.open(prefetch))
    }
}
