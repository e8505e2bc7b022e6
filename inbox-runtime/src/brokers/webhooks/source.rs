//! An endpoint, which is both a source for the inbox and a route for the server.

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::routing::MethodFilter;
use inbox_core::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Peer, Purpose, QueueDepth, Reservation,
    Source, SourceError,
};
use inbox_core::{Envelope, Place};

use super::assignment::Requests;
use super::message::as_if_requested;
use super::route;
use super::scheme::{Scheme, Unverified};
use super::settings::Settings;
use crate::brokers::common::sole_reader;

/// An HTTP endpoint that delivers its requests to an inbox.
///
/// Add its [`router`](Self::router) to your server, and register the `Webhook` itself as a source. Clones share the
/// same requests. The [module's documentation](crate::brokers::webhooks) has a complete example, and lists every status
/// code.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::webhooks::{GitHub, Webhook};
///
/// # fn example(pool: sqlx::PgPool, secret: &str) {
/// let github = Webhook::new("/github", GitHub::new(secret));
/// let app: axum::Router = axum::Router::new().nest("/hooks", github.router());
/// let builder = inbox_runtime::Inbox::builder(pool).source("github", github);
/// # }
/// ```
#[derive(Clone)]
pub struct Webhook {
    settings: Settings,
    requests: Arc<Requests>,
}

impl Webhook {
    /// Creates an endpoint that verifies the signature of each request with `scheme`.
    ///
    /// `path` must start with `/`. It appears in logs, so do not put a secret in it. An invalid path or scheme is
    /// reported by `build()`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::webhooks::{Stripe, Webhook};
    /// # let secret = "whsec_secret";
    /// let webhook = Webhook::new("/stripe", Stripe::new(secret));
    /// ```
    #[must_use]
    pub fn new(path: impl Into<String>, scheme: impl Scheme) -> Self {
        Self {
            settings: Settings::new(path.into(), Arc::new(scheme)),
            requests: Arc::default(),
        }
    }

    /// Creates an endpoint that **accepts every request** without checking a signature.
    ///
    /// Anyone who can reach it can run its handlers, and can use up the ids of future messages so that they are dropped
    /// as duplicates. Put your own authentication in front of it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::webhooks::Webhook;
    /// let webhook = Webhook::unverified("/internal/events");
    /// ```
    #[must_use]
    pub fn unverified(path: impl Into<String>) -> Self {
        let mut webhook = Self::new(path, Unverified);
        webhook.settings.is_signed = false;
        webhook
    }

    /// Sets the accepted HTTP methods. Other methods get a 405 response.
    ///
    /// Defaults to POST, or to [those of the scheme](Scheme::methods).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::webhooks::Webhook;
    /// use axum::routing::MethodFilter;
    ///
    /// # fn example(webhook: Webhook) {
    /// let webhook = webhook.methods(MethodFilter::POST.or(MethodFilter::PATCH));
    /// # }
    /// ```
    #[must_use]
    pub const fn methods(mut self, methods: MethodFilter) -> Self {
        self.settings.methods = methods;
        self
    }

    /// Makes a header available to handlers, to a [`SourceConfig`](crate::SourceConfig), and to options such as
    /// `not_before = "header:.."`.
    ///
    /// Headers are stored with their message and may contain credentials, so most are dropped by default. The endpoint
    /// keeps only the headers that the signature scheme adds or reads the id from, `ce-*`, `traceparent`,
    /// `tracestate` and `idempotency-key`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(webhook: inbox_runtime::brokers::webhooks::Webhook) {
    /// let webhook = webhook.keep_header("x-tenant");
    /// # }
    /// ```
    #[must_use]
    pub fn keep_header(mut self, name: impl Into<String>) -> Self {
        self.settings.kept_headers.push(name.into());
        self
    }

    /// Sets the maximum body size in bytes. Larger requests get a 413 response.
    ///
    /// Defaults to [the scheme's limit](Scheme::max_body), which is 25 MiB for GitHub, 8 MiB for Shopify and 1 MiB for
    /// the others.
    ///
    /// The limit applies both before and after decompression. To read larger compressed bodies, also raise the source's
    /// [`max_decompressed_size`](crate::SourceConfig::max_decompressed_size).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(webhook: inbox_runtime::brokers::webhooks::Webhook) {
    /// let webhook = webhook.max_body(5 * 1024 * 1024);
    /// # }
    /// ```
    #[must_use]
    pub const fn max_body(mut self, bytes: usize) -> Self {
        self.settings.max_body = bytes;
        self
    }

    /// Sets how many bytes of verified requests may wait for the inbox. Further requests get a 503 response.
    ///
    /// Each request counts as at least 16 KiB, so the default of 64 MiB allows up to 4096 requests. Bodies over 64 KiB
    /// that are still being received share a second budget of the same size. The value must be at least
    /// [`max_body`](Self::max_body).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(webhook: inbox_runtime::brokers::webhooks::Webhook) {
    /// let webhook = webhook.max_buffered(128 * 1024 * 1024);
    /// # }
    /// ```
    #[must_use]
    pub const fn max_buffered(mut self, bytes: usize) -> Self {
        self.settings.max_buffered = bytes;
        self
    }

    /// Sets how long the whole body may take to arrive. Defaults to 10 seconds. Slower requests get a 408 response.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(webhook: inbox_runtime::brokers::webhooks::Webhook) {
    /// let webhook = webhook.body_timeout(Duration::from_secs(30));
    /// # }
    /// ```
    #[must_use]
    pub const fn body_timeout(mut self, limit: Duration) -> Self {
        self.settings.body_timeout = limit;
        self
    }

    /// Sets how long a request waits for the inbox before it gets a 503 response. Defaults to 30 seconds.
    ///
    /// The inbox keeps the message and still processes it. The sender's retry is then recognized as a duplicate.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(webhook: inbox_runtime::brokers::webhooks::Webhook) {
    /// let webhook = webhook.deadline(Duration::from_secs(8));
    /// # }
    /// ```
    #[must_use]
    pub const fn deadline(mut self, limit: Duration) -> Self {
        self.settings.deadline = limit;
        self
    }

    /// Returns an axum router for this endpoint.
    ///
    /// Pass it to `axum::serve`, or merge or nest it into your own router. Middleware must not modify a signed body.
    /// The router limits only bodies, so a public endpoint needs [a proxy](crate::brokers::webhooks#limits).
    ///
    /// Set all options first, because later changes do not affect the router. If the path is invalid, the router is
    /// empty and `build()` reports the error.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(webhook: inbox_runtime::brokers::webhooks::Webhook) {
    /// let app: axum::Router = axum::Router::new().nest("/hooks", webhook.router());
    /// # }
    /// ```
    pub fn router<S: Clone + Send + Sync + 'static>(&self) -> Router<S> {
        route::router(&self.settings, Arc::clone(&self.requests))
    }

    pub(crate) fn on_rejected(&self, count: impl Fn(u16) + Send + 'static) {
        *self.requests.on_rejected.lock() = Some(Box::new(count));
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

    /// Supports any delay, because it is sent in `Retry-After`.
    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
            .peer(Peer::Sender)
            .max_delay(Duration::MAX)
            .counts_nacks(false)
            .reorders(true)
            .retries_vary(self.settings.scheme.retries_vary())
            .max_payload(self.settings.max_body as u64)
    }

    fn id_places(&self) -> Vec<Place> {
        self.settings.id_places.clone()
    }

    fn place_problem(
        &self,
        purpose: Purpose,
        places: &[Place],
        is_transformed: bool,
    ) -> Option<String> {
        self.settings.place_problem(purpose, places, is_transformed)
    }

    fn id_origin(&self) -> Option<String> {
        self.settings.scheme.id_origin()
    }

    fn read(&self, message: Envelope) -> Envelope {
        as_if_requested(&self.settings, message)
    }

    fn problems(&self) -> Vec<String> {
        self.settings.problems()
    }

    fn queues(&self) -> Vec<String> {
        vec![crate::brokers::queue_name::join(
            &format!("the endpoint `{}`", self.settings.path),
            self.system(),
        )]
    }

    fn reservations(&self) -> Vec<Reservation> {
        let endpoint = format!("the endpoint `{}`", self.settings.path);
        vec![sole_reader(Arc::as_ptr(&self.requests), &endpoint)]
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        // Stripe allows resending an event for this long.
        let default = Duration::from_hours(30 * 24);
        let capabilities = self
            .capabilities()
            .redelivery_window(limits.redelivery_window.unwrap_or(default))
            .redelivery_setting("SourceConfig::redelivery_window");
        Ok(BrokerInfo::new(capabilities))
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        Ok(QueueDepth::NoQueue)
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        Ok(self.requests.open(prefetch))
    }
}
