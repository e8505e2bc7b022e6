//! The schemes of well-known senders, all of which sign with HMAC-SHA256.

use std::fmt;
use std::time::{Duration, SystemTime};

use axum::http::HeaderName;
use axum::http::request::Parts;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use inbox_core::{Envelope, IdSource};
use sha2::Sha256;

use super::scheme::{Scheme, SignatureError, copy_headers, header};

/// That of the senders' own libraries.
const TOLERANCE: Duration = Duration::from_mins(5);

macro_rules! or_secret {
    () => {
        /// Accepts this secret too, while one replaces the other.
        #[must_use]
        pub fn or_secret(mut self, secret: impl AsRef<[u8]>) -> Self {
            self.secrets.add(secret.as_ref());
            self
        }
    };
}

macro_rules! tolerance {
    () => {
        /// How far the signed time may be from this machine's, either way. Default 5 minutes, at least a second.
        #[must_use]
        pub const fn tolerance(mut self, tolerance: Duration) -> Self {
            self.tolerance = Tolerance(tolerance);
            self
        }
    };
}

/// [Standard Webhooks](https://www.standardwebhooks.com) with symmetric signatures (`v1`), also under Svix's header names.
///
/// Id, time and body are signed. The id is the header `webhook-id` or `svix-id`, the type is `type` in the body.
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

    /// `secret` is Base64, with or without `whsec_` in front.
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
        // In the order of `id_sources`, so that the id that is claimed is the one that was signed.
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

    fn id_sources(&self) -> Vec<IdSource> {
        Self::HEADERS
            .map(|[id, ..]| IdSource::Header(id.to_owned()))
            .into()
    }

    fn describe(&self, _: &Parts, envelope: &mut Envelope) {
        // The body of such an event is its data, and its own type is found anyway.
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

/// [Stripe](https://docs.stripe.com/webhooks), by the header `Stripe-Signature`.
///
/// Time and body are signed. Id and type are `id` and `type` in the body, such as `invoice.paid`.
#[derive(Debug, Clone)]
pub struct Stripe {
    secrets: Secrets,
    tolerance: Tolerance,
}

impl Stripe {
    /// `secret` is the endpoint's signing secret, with its `whsec_`.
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

    fn id_sources(&self) -> Vec<IdSource> {
        vec![IdSource::Property]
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

/// [GitHub](https://docs.github.com/webhooks), by the header `X-Hub-Signature-256`. Choose `application/json` there.
///
/// [Only the body is signed](crate::guide::webhooks#senders). The id is `X-GitHub-Delivery`, the type `X-GitHub-Event`,
/// such as `pull_request`. Handlers see `X-GitHub-Hook-*` and `X-GitHub-Enterprise-Host`.
#[derive(Debug, Clone)]
pub struct GitHub {
    secrets: Secrets,
}

impl GitHub {
    /// `secret` is the one in the webhook's settings.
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

    fn id_sources(&self) -> Vec<IdSource> {
        vec![IdSource::Header("x-github-delivery".to_owned())]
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

/// [Shopify](https://shopify.dev/docs/apps/build/webhooks), by the header `X-Shopify-Hmac-Sha256`.
///
/// [Only the body is signed](crate::guide::webhooks#senders). The id is `X-Shopify-Webhook-Id`, since webhooks with
/// different payloads can share an event id. The type is `X-Shopify-Topic`, such as `orders/paid`. Handlers see
/// `X-Shopify-Shop-Domain`, `-Api-Version`, `-Event-Id` and `-Triggered-At`.
#[derive(Debug, Clone)]
pub struct Shopify {
    secrets: Secrets,
}

impl Shopify {
    /// `secret` is the app's client secret.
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

    fn id_sources(&self) -> Vec<IdSource> {
        vec![IdSource::Header("x-shopify-webhook-id".to_owned())]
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

/// The HMAC-SHA256 of the body in one header: hexadecimal or Base64, with or without `sha256=` in front.
///
/// [Only the body is signed](crate::guide::webhooks#senders). Tell the endpoint where id and type are:
///
/// ```
/// # use inbox_runtime::brokers::webhooks::{HmacHeader, Webhook};
/// # let secret = "secret";
/// let bank = Webhook::new("/bank", HmacHeader::new("x-signature", secret))
///     .id_header("x-event-id")
///     .type_pointer("/event");
/// ```
#[derive(Debug, Clone)]
pub struct HmacHeader {
    name: String,
    secrets: Secrets,
    signs_inflated: bool,
}

impl HmacHeader {
    /// The signature is in the header `name`, and the bytes of `secret` are its key.
    #[must_use]
    pub fn new(name: impl Into<String>, secret: impl AsRef<[u8]>) -> Self {
        Self {
            name: name.into(),
            secrets: Secrets::plain(secret.as_ref()),
            signs_inflated: false,
        }
    }

    or_secret!();

    /// For a sender that [signs first and compresses then](Scheme::signs_inflated).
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
        // Not quoted: with the arguments swapped it is the secret.
        let name = HeaderName::try_from(&self.name).err().map(|_| {
            "the first argument of `HmacHeader::new` is not a header name; give one such as \"x-signature\"".to_owned()
        });
        self.secrets.problems().chain(name).collect()
    }
}

/// The key of each secret, or what is wrong with it.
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
            Some([]) => Err("is empty, so anybody could sign"),
            Some(key) => Hmac::new_from_slice(key).map_err(|_| "is not a key"),
        });
    }

    fn problems(&self) -> impl Iterator<Item = String> {
        (1..).zip(&self.keys).filter_map(|(number, key)| {
            let fault = key.as_ref().err()?;
            Some(format!(
                "secret number {number} {fault}; give it exactly as the sender shows it"
            ))
        })
    }

    /// Any signature by any secret will do. The body is hashed once per secret, however many signatures there are.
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
    /// `time` is in seconds since 1970.
    fn check(self, time: &str) -> Result<(), SignatureError> {
        let time = time.parse().map_err(|_| SignatureError::Malformed)?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let is_timely = now.as_secs().abs_diff(time) <= self.0.as_secs();
        is_timely.then_some(()).ok_or(SignatureError::Expired)
    }

    fn problem(self) -> Option<String> {
        let Self(tolerance) = self;
        (tolerance.as_secs() == 0).then(|| {
            format!("tolerance({tolerance:?}) would refuse good requests; give at least 1s")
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
