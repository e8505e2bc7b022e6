//! How a sender signs its requests, and where it puts their id and type.

use axum::http::request::Parts;
use inbox_core::{Envelope, IdSource};

/// How a sender signs its requests, and where it puts their id and type.
///
/// For a sender that is not among the implementors, try [`HmacHeader`](crate::brokers::webhooks::HmacHeader) first.
pub trait Scheme: Send + Sync + 'static {
    /// Proves that the sender made this request. Compare signatures in constant time.
    ///
    /// `request.uri` is the whole one, also in a nested router.
    ///
    /// # Errors
    ///
    /// [`SignatureError`] is answered with 401.
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError>;

    /// Whether the sender signs a body before it compresses it. Then it is inflated first, and verified and stored in
    /// that form. By default the bytes are verified and stored as they came.
    fn signs_inflated(&self) -> bool {
        false
    }

    /// Where the id is, in order. The default: the header `webhook-id`, then the CloudEvents attributes.
    /// [`IdSource::Property`] is what [`describe`](Self::describe) sets.
    fn id_sources(&self) -> Vec<IdSource> {
        vec![
            IdSource::Header("webhook-id".to_owned()),
            IdSource::CloudEvents,
        ]
    }

    /// Adds to the envelope of a verified request: its type, an id from its body, headers for handlers. Envelopes are
    /// stored, so add no credentials.
    fn describe(&self, request: &Parts, envelope: &mut Envelope) {
        let _ = (request, envelope);
    }

    /// What is wrong with the configuration, for `build()` to report. Never quote a secret.
    fn problems(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Why a request is not taken for the sender's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignatureError {
    /// The signature, or something that it covers, is missing or cannot be read.
    #[error("a header of the signature is missing or malformed")]
    Malformed,
    /// It was made with another secret, or of other bytes.
    #[error(
        "the signature does not match: the secret is another one, or the body was changed on the way"
    )]
    Mismatch,
    /// It matches, but its time is too far from this machine's.
    #[error(
        "the time of the signature is outside the tolerance: the request is old, or a clock is wrong"
    )]
    Expired,
}

/// Takes every request.
pub(super) struct Unverified;

impl Scheme for Unverified {
    fn verify(&self, _: &Parts, _: &[u8]) -> Result<(), SignatureError> {
        Ok(())
    }
}

/// The first value of a header, if it is UTF-8.
pub(super) fn header<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    str::from_utf8(request.headers.get(name)?.as_bytes()).ok()
}

/// Copies the headers whose lower-case name is `wanted`, unless the envelope has them already.
pub(super) fn copy_headers(
    request: &Parts,
    envelope: &mut Envelope,
    wanted: impl Fn(&str) -> bool,
) {
    for name in request.headers.keys() {
        if wanted(name.as_str()) && envelope.headers.get(name.as_str()).is_none() {
            for value in request.headers.get_all(name) {
                envelope
                    .headers
                    .push(name.as_str(), value.as_bytes().to_vec());
            }
        }
    }
}
