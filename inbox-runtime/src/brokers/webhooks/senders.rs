//! The schemes of well-known senders, all of which sign with HMAC-SHA256.

use std::fmt;
use std::time::{Duration, SystemTime};

use axum::http::HeaderName;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use inbox_core::{Envelope, Place};
use sha2::Sha256;

use super::scheme::{Scheme, SignatureError, copy_headers, header};

/// Matches the senders' own libraries.
const TOLERANCE: Duration = Duration::from_mins(5);

macro_rules! or_secret {
    () => {
        /// Adds another accepted secret, so that you can rotate secrets without rejecting requests.
        ///
        /// # Examples
        ///
        /// ```
        /// # use inbox_runtime::brokers::webhooks::Stripe;
        /// # let (new_secret, old_secret) = ("whsec_new", "whsec_old");
        /// let scheme = Stripe::new(new_secret).or_secret(old_secret);
        /// ```
        #[must_use]
        pub fn or_secret(mut self, secret: impl AsRef<[u8]>) -> Self {
            self.secrets.add(secret.as_ref());
            self
        }
    };
}

macro_rules! tolerance {
    () => {
        /// Sets how far the signed timestamp may differ from this machine's clock, in either direction.
        ///
        /// Defaults to 5 minutes, and must be at least 1 second.
        ///
        /// # Examples
        ///
        /// ```
        /// # use inbox_runtime::brokers::webhooks::Stripe;
        /// # let secret = "whsec_secret";
        /// let scheme = Stripe::new(secret).tolerance(std::time::Duration::from_secs(60));
        /// ```
        #[must_use]
        pub const fn tolerance(mut self, tolerance: Duration) -> Self {
            self.tolerance = Tolerance(tolerance);
            self
        }
    };
}

/// The [Standard Webhooks](https://www.standardwebhooks.com) scheme with symmetric (`v1`) signatures.
///
/// It also accepts Svix's header names. The signature covers the id, the timestamp and the body. The message id is the
/// `webhook-id` or `svix-id` header, and the message type is the body's `type` field.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::{StandardWebhooks, Webhook};
/// # let secret = "whsec_c2VjcmV0";
/// let webhook = Webhook::new("/events", StandardWebhooks::new(secret));
/// ```
#[derive(Debug, Clone)]
pub struct StandardWebhooks {
    secrets: Secrets,
    tolerance: Tolerance,
}

impl StandardWebhooks {
    const HEADERS: [[&str; 3]; 2] = [
        ["webhook-id", "webhook-timestamp", "webhook-signature"],
        ["svix-id", "svix-timestamp", "svix-signature"],
    ];

    /// Creates the scheme from a Base64 secret, with or without the `whsec_` prefix.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        let secrets = Secrets::encoded(secret.as_ref(), |secret| {
            let text = str::from_utf8(secret).ok()?;
            base64(text.strip_prefix("whsec_").unwrap_or(text))
        });
        Self {
            secrets,
            tolerance: Tolerance(TOLERANCE),
        }
    }

    or_secret!();
    tolerance!();
}

impl Scheme for StandardWebhooks {
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
        // Use the order of `id_places`, so that the claimed id is the signed one.
        let names = Self::HEADERS
            .iter()
            .find(|[id, ..]| request.headers.contains_key(*id));
        let values = names.map(|names| names.map(|name| header(request, name)));
        let Some([Some(id), Some(time), Some(signatures)]) = values else {
            return Err(SignatureError::Malformed);
        };
        let signatures = signatures
            .split(' ')
            .filter_map(|one| base64(one.strip_prefix("v1,")?));
        let signed = [id.as_bytes(), b".", time.as_bytes(), b".", body];
        self.secrets.verify(&signed, signatures)?;
        self.tolerance.check(time)
    }

    fn id_places(&self) -> Vec<Place> {
        Self::HEADERS.map(|[id, ..]| Place::header(id)).into()
    }

    fn signs_id(&self) -> bool {
        true
    }

    fn describe(&self, _: &Parts, envelope: &mut Envelope) {
        // The body of a structured CloudEvent is its `data`, and the event already has a type.
        if !envelope.is_structured_cloud_event() {
            envelope.message_type = envelope.text_at("/type");
        }
    }

    fn problems(&self) -> Vec<String> {
        self.secrets
            .problems()
            .chain(self.tolerance.problem())
            .collect()
    }
}

/// The scheme for [Stripe](https://docs.stripe.com/webhooks) webhooks, which verifies the `Stripe-Signature` header.
///
/// The signature covers the timestamp and the body. The message id is the body's `id` field, and the message type is
/// its `type` field, such as `invoice.paid`.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::{Stripe, Webhook};
/// # let secret = "whsec_secret";
/// let webhook = Webhook::new("/stripe", Stripe::new(secret));
/// ```
#[derive(Debug, Clone)]
pub struct Stripe {
    secrets: Secrets,
    tolerance: Tolerance,
}

impl Stripe {
    /// Creates the scheme from the endpoint's signing secret, including its `whsec_` prefix.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        Self {
            secrets: Secrets::plain(secret.as_ref()),
            tolerance: Tolerance(TOLERANCE),
        }
    }

    or_secret!();
    tolerance!();
}

impl Scheme for Stripe {
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
        let list = header(request, "stripe-signature").unwrap_or_default();
        let values = |key| {
            list.split(',')
                .filter_map(move |item| item.strip_prefix(key))
        };
        let time = values("t=").next().ok_or(SignatureError::Malformed)?;
        let signatures = values("v1=").filter_map(|one| hex::decode(one).ok());
        self.secrets
            .verify(&[time.as_bytes(), b".", body], signatures)?;
        self.tolerance.check(time)
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::IdProperty]
    }

    fn id_origin(&self) -> Option<String> {
        Some("payload:/id".to_owned())
    }

    fn signs_id(&self) -> bool {
        true
    }

    /// An event's `pending_webhooks` field changes between retries.
    fn retries_vary(&self) -> bool {
        true
    }

    fn describe(&self, _: &Parts, envelope: &mut Envelope) {
        envelope.id = envelope.text_at("/id");
        envelope.message_type = envelope.text_at("/type");
    }

    fn problems(&self) -> Vec<String> {
        self.secrets
            .problems()
            .chain(self.tolerance.problem())
            .collect()
    }
}

/// The scheme for [Slack](https://docs.slack.dev/authentication/verifying-requests-from-slack) events and interactions,
/// which verifies the `X-Slack-Signature` header.
///
/// The signature covers the timestamp and the body. The endpoint responds to the `url_verification` handshake.
///
/// For an event, the message id is its `event_id`, and the message type is the inner event's, such as `app_mention`.
/// Other requests have no id, so they are identified by the [hash of their body](Place::PayloadHash). Their message
/// type is the `type` field, such as `block_actions`.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::{Slack, Webhook};
/// # let secret = "secret";
/// let webhook = Webhook::new("/slack", Slack::new(secret));
/// ```
#[derive(Debug, Clone)]
pub struct Slack {
    secrets: Secrets,
    tolerance: Tolerance,
}

impl Slack {
    /// Creates the scheme from the app's signing secret.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        Self {
            secrets: Secrets::plain(secret.as_ref()),
            tolerance: Tolerance(TOLERANCE),
        }
    }

    or_secret!();
    tolerance!();
}

impl Scheme for Slack {
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
        let time = header(request, "x-slack-request-timestamp").ok_or(SignatureError::Malformed)?;
        let signature = header(request, "x-slack-signature")
            .and_then(|text| hex::decode(text.strip_prefix("v0=")?).ok());
        let signed: [&[u8]; 4] = [b"v0:", time.as_bytes(), b":", body];
        self.secrets.verify(&signed, signature)?;
        self.tolerance.check(time)
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::IdProperty, Place::PayloadHash]
    }

    fn id_origin(&self) -> Option<String> {
        Some("payload:/event_id".to_owned())
    }

    fn signs_id(&self) -> bool {
        true
    }

    fn handshake(&self, request: &Parts, body: &[u8]) -> Result<Option<Response>, SignatureError> {
        #[derive(serde::Deserialize)]
        struct Handshake {
            r#type: String,
            challenge: String,
        }
        match serde_json::from_slice::<Handshake>(body) {
            Ok(handshake) if handshake.r#type == "url_verification" => {
                self.verify(request, body)?;
                Ok(Some(handshake.challenge.into_response()))
            }
            _ => Ok(None),
        }
    }

    fn describe(&self, _: &Parts, envelope: &mut Envelope) {
        envelope.id = envelope.text_at("/event_id");
        envelope.message_type = envelope
            .text_at("/event/type")
            .or_else(|| envelope.text_at("/type"));
    }

    fn problems(&self) -> Vec<String> {
        self.secrets
            .problems()
            .chain(self.tolerance.problem())
            .collect()
    }
}

/// The scheme for [GitHub](https://docs.github.com/webhooks) webhooks, which verifies the `X-Hub-Signature-256` header.
///
/// Both of GitHub's content types work, JSON and form. The signature [covers only the
/// body](crate::brokers::webhooks#senders).
///
/// The message id is the `X-GitHub-Delivery` header, and the message type is `X-GitHub-Event`, such as `pull_request`.
/// Handlers also receive the `X-GitHub-Hook-*` and `X-GitHub-Enterprise-Host` headers. The `ping` that tests a new
/// webhook is verified and answered, and reaches no handler.
///
/// Events of up to 25 MiB are accepted, which exceeds MariaDB's default `max_allowed_packet`. Raise that, or lower
/// [`max_body`](crate::brokers::webhooks::Webhook::max_body).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::{GitHub, Webhook};
/// # let secret = "secret";
/// let webhook = Webhook::new("/github", GitHub::new(secret));
/// ```
#[derive(Debug, Clone)]
pub struct GitHub {
    secrets: Secrets,
}

impl GitHub {
    /// Creates the scheme from the secret in the webhook's settings.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        Self {
            secrets: Secrets::plain(secret.as_ref()),
        }
    }

    or_secret!();
}

impl Scheme for GitHub {
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
        self.secrets
            .verify(&[body], signature_in(request, "x-hub-signature-256"))
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::header("x-github-delivery")]
    }

    /// GitHub sends a `ping` to every new webhook.
    fn handshake(&self, request: &Parts, body: &[u8]) -> Result<Option<Response>, SignatureError> {
        if header(request, "x-github-event") != Some("ping") {
            return Ok(None);
        }
        self.verify(request, body)?;
        Ok(Some(().into_response()))
    }

    /// GitHub sends up to 25 MB, and does not retry a rejected event.
    fn max_body(&self) -> usize {
        25 << 20
    }

    fn describe(&self, request: &Parts, envelope: &mut Envelope) {
        envelope.message_type = header(request, "x-github-event").map(str::to_owned);
        copy_headers(request, envelope, |name| {
            name.starts_with("x-github-hook-") || name == "x-github-enterprise-host"
        });
    }

    fn problems(&self) -> Vec<String> {
        self.secrets.problems().collect()
    }
}

/// The scheme for [Shopify](https://shopify.dev/docs/apps/build/webhooks) webhooks, which verifies the
/// `X-Shopify-Hmac-Sha256` header.
///
/// The signature [covers only the body](crate::brokers::webhooks#senders). The message id is the `X-Shopify-Webhook-Id`
/// header, because webhooks with different payloads can share an event id. The message type is `X-Shopify-Topic`, such
/// as `orders/paid`.
///
/// Handlers also receive the headers `X-Shopify-Shop-Domain`, `X-Shopify-Api-Version`, `X-Shopify-Event-Id` and
/// `X-Shopify-Triggered-At`. Events of up to 8 MiB are accepted. Shopify's newer *Events* have other headers, and are
/// rejected.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::{Shopify, Webhook};
/// # let secret = "secret";
/// let webhook = Webhook::new("/shopify", Shopify::new(secret));
/// ```
#[derive(Debug, Clone)]
pub struct Shopify {
    secrets: Secrets,
}

impl Shopify {
    /// Creates the scheme from the app's client secret.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        Self {
            secrets: Secrets::plain(secret.as_ref()),
        }
    }

    or_secret!();
}

impl Scheme for Shopify {
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
        self.secrets
            .verify(&[body], signature_in(request, "x-shopify-hmac-sha256"))
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::header("x-shopify-webhook-id")]
    }

    /// Shopify documents no limit, and a product with many variants exceeds a megabyte.
    fn max_body(&self) -> usize {
        8 << 20
    }

    fn describe(&self, request: &Parts, envelope: &mut Envelope) {
        envelope.message_type = header(request, "x-shopify-topic").map(str::to_owned);
        copy_headers(request, envelope, |name| {
            matches!(
                name.strip_prefix("x-shopify-"),
                Some("shop-domain" | "api-version" | "event-id" | "triggered-at")
            )
        });
    }

    fn problems(&self) -> Vec<String> {
        self.secrets.problems().collect()
    }
}

/// A scheme for senders that put an HMAC-SHA256 of the body in a header.
///
/// The signature may be hexadecimal or Base64, with or without a `sha256=` prefix. It [covers only the
/// body](crate::brokers::webhooks#senders). A [`SourceConfig`](crate::SourceConfig) says where the id and type are.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::{HmacHeader, Webhook};
/// # let secret = "secret";
/// let bank = Webhook::new("/bank", HmacHeader::new("x-signature", secret)).keep_header("x-event-id");
/// # use inbox_runtime::{Place, SourceConfig};
/// let source = SourceConfig::new(bank).id(Place::header("x-event-id")).message_type(Place::payload("/event"));
/// ```
#[derive(Debug, Clone)]
pub struct HmacHeader {
    name: String,
    secrets: Secrets,
    signs_inflated: bool,
}

impl HmacHeader {
    /// Creates a scheme that reads the signature from the header `name`, and uses the bytes of `secret` as the key.
    #[must_use]
    pub fn new(name: impl Into<String>, secret: impl AsRef<[u8]>) -> Self {
        Self {
            name: name.into(),
            secrets: Secrets::plain(secret.as_ref()),
            signs_inflated: false,
        }
    }

    or_secret!();

    /// Decompresses the body before verifying it, for senders that [sign before compressing](Scheme::signs_inflated).
    ///
    /// By default, the body is verified as it was received.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::webhooks::HmacHeader;
    /// # let secret = "secret";
    /// let scheme = HmacHeader::new("x-signature", secret).signed_before_compression();
    /// ```
    #[must_use]
    pub const fn signed_before_compression(mut self) -> Self {
        self.signs_inflated = true;
        self
    }
}

impl Scheme for HmacHeader {
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
        self.secrets
            .verify(&[body], signature_in(request, &self.name))
    }

    fn signs_inflated(&self) -> bool {
        self.signs_inflated
    }

    fn problems(&self) -> Vec<String> {
        // Do not quote the name, because it is the secret if the arguments were swapped.
        let name = HeaderName::try_from(&self.name).err().map(|_| {
            "the first argument of `HmacHeader::new` is not a header name; use one such as \"x-signature\"".to_owned()
        });
        self.secrets.problems().chain(name).collect()
    }
}

/// The key for each secret, or the reason why the secret is invalid.
#[derive(Clone)]
struct Secrets {
    keys: Vec<Result<Hmac<Sha256>, &'static str>>,
    decode: fn(&[u8]) -> Option<Vec<u8>>,
}

impl Secrets {
    fn plain(first: &[u8]) -> Self {
        Self::encoded(first, |secret| Some(secret.to_vec()))
    }

    fn encoded(first: &[u8], decode: fn(&[u8]) -> Option<Vec<u8>>) -> Self {
        let mut secrets = Self {
            keys: Vec::new(),
            decode,
        };
        secrets.add(first);
        secrets
    }

    fn add(&mut self, secret: &[u8]) {
        self.keys.push(match (self.decode)(secret).as_deref() {
            _ if secret.is_ascii() && secret.ends_with(b"\n") => Err("ends with a line break"),
            None => Err("is not Base64"),
            Some([]) => Err("is empty, so anyone could forge a signature"),
            Some(key) => Hmac::new_from_slice(key).map_err(|_| "is not a valid key"),
        });
    }

    fn problems(&self) -> impl Iterator<Item = String> {
        (1..).zip(&self.keys).filter_map(|(number, key)| {
            let fault = key.as_ref().err()?;
            Some(format!(
                "secret number {number} {fault}; copy it exactly as the sender shows it"
            ))
        })
    }

    /// Succeeds if any signature matches any secret. Hashes the body once per secret, not once per signature.
    fn verify(
        &self,
        signed: &[&[u8]],
        signatures: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<(), SignatureError> {
        let signatures = Vec::from_iter(signatures);
        if signatures.is_empty() {
            return Err(SignatureError::Malformed);
        }
        let matches = self.keys.iter().flatten().any(|key| {
            let mac = signed.iter().fold(key.clone(), Hmac::chain_update);
            // `verify_slice` compares in constant time.
            signatures
                .iter()
                .any(|one| mac.clone().verify_slice(one).is_ok())
        });
        matches.then_some(()).ok_or(SignatureError::Mismatch)
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} hidden>", self.keys.len())
    }
}

#[derive(Debug, Clone, Copy)]
struct Tolerance(Duration);

impl Tolerance {
    /// `time` is a Unix timestamp in seconds.
    fn check(self, time: &str) -> Result<(), SignatureError> {
        let time = time.parse().map_err(|_| SignatureError::Malformed)?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let is_timely = now.as_secs().abs_diff(time) <= self.0.as_secs();
        is_timely.then_some(()).ok_or(SignatureError::Expired)
    }

    fn problem(self) -> Option<String> {
        let Self(tolerance) = self;
        (tolerance.as_secs() == 0).then(|| {
            format!("tolerance({tolerance:?}) would reject valid requests; use at least 1s")
        })
    }
}

fn signature_in(request: &Parts, name: &str) -> Option<Vec<u8>> {
    let text = header(request, name)?;
    let text = text.strip_prefix("sha256=").unwrap_or(text);
    hex::decode(text).ok().or_else(|| base64(text))
}

fn base64(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD_NO_PAD
        .decode(text.trim_end_matches('='))
        .ok()
}
