//! The trait for signature schemes, and its error.

use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::MethodFilter;
use inbox_core::{Envelope, Place};

/// A sender's way of signing webhooks and of transmitting their id and type.
///
/// Before you implement this trait, check whether [`HmacHeader`](crate::brokers::webhooks::HmacHeader) fits your
/// sender.
///
/// # Examples
///
/// ```
/// use axum::http::request::Parts;
/// use inbox_runtime::brokers::webhooks::{Scheme, SignatureError};
///
/// # fn is_valid_signature(_: &[u8], _: &[u8]) -> bool { false }
/// struct Bank;
///
/// impl Scheme for Bank {
///     fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
///         let signature = request.headers.get("x-signature").ok_or(SignatureError::Malformed)?;
///         is_valid_signature(signature.as_bytes(), body).then_some(()).ok_or(SignatureError::Mismatch)
///     }
/// }
/// ```
pub trait Scheme: Send + Sync + 'static {
    /// Verifies that the request comes from the sender.
    ///
    /// Compare signatures in constant time. `request.uri` is the full URI, even in a nested router.
    ///
    /// # Errors
    ///
    /// Returns a [`SignatureError`] if the request is not authentic. The endpoint then responds with 401.
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError>;

    /// Returns `true` if the sender signs the body before compressing it.
    ///
    /// In that case, the body is decompressed before it is verified and stored. Defaults to `false`, which verifies and
    /// stores the bytes as they were received.
    fn signs_inflated(&self) -> bool {
        false
    }

    /// Returns the places to look for the message id, in order.
    ///
    /// Defaults to the `webhook-id` header, then the CloudEvents attributes. The id of a structured CloudEvent takes
    /// precedence over headers. [`Place::IdProperty`] refers to the id that [`describe`](Self::describe) sets.
    fn id_places(&self) -> Vec<Place> {
        vec![Place::header("webhook-id"), Place::CloudEventId]
    }

    /// Names the place from which [`describe`](Self::describe) reads the id, such as `payload:/id`. Defaults to `None`.
    ///
    /// The name becomes part of each consumer's id rule, so that `build()` notices if you change the place.
    fn id_origin(&self) -> Option<String> {
        None
    }

    /// Returns `true` if the signature covers the id in every one of the [`id_places`](Self::id_places).
    ///
    /// In that case, all other headers are [unsigned](Envelope::unsigned_headers), and `build()` fails if an id, a
    /// tenant or a creation time is read from one. Defaults to `false`.
    fn signs_id(&self) -> bool {
        false
    }

    /// Returns the default for [`SourceConfig::retries_vary`](crate::SourceConfig::retries_vary), which is `false`
    /// unless you override it. It holds only for handlers that read the scheme's own id.
    fn retries_vary(&self) -> bool {
        false
    }

    /// Returns the default for [`Webhook::max_body`](crate::brokers::webhooks::Webhook::max_body), which is 1 MiB
    /// unless you override it. Return the sender's documented limit, if that is higher.
    fn max_body(&self) -> usize {
        1 << 20
    }

    /// Returns the HTTP methods that the sender uses, including that of its handshake. Defaults to POST.
    fn methods(&self) -> MethodFilter {
        MethodFilter::POST
    }

    /// Returns the response if the request is the sender's handshake, or `None` if it is a message.
    ///
    /// A handshake runs no handler and writes nothing. The default implementation returns `None`.
    ///
    /// This method is called **before** [`verify`](Self::verify), because many handshakes are not signed. If yours is
    /// signed, call `verify` before you respond.
    ///
    /// # Errors
    ///
    /// Returns a [`SignatureError`] if the handshake is not authentic. The endpoint then responds with 401.
    ///
    /// # Examples
    ///
    /// ```
    /// use axum::http::{Method, request::Parts};
    /// use axum::response::{IntoResponse, Response};
    /// use axum::routing::MethodFilter;
    /// use inbox_runtime::brokers::webhooks::{Scheme, SignatureError};
    ///
    /// struct Storage;
    ///
    /// impl Scheme for Storage {
    /// #   fn verify(&self, _: &Parts, _: &[u8]) -> Result<(), SignatureError> { Err(SignatureError::Mismatch) }
    ///     fn methods(&self) -> MethodFilter {
    ///         MethodFilter::POST.or(MethodFilter::GET)
    ///     }
    ///
    ///     fn handshake(&self, request: &Parts, _body: &[u8]) -> Result<Option<Response>, SignatureError> {
    ///         if request.method != Method::GET {
    ///             return Ok(None);
    ///         }
    ///         let challenge = request.uri.query().and_then(|query| query.strip_prefix("challenge="));
    ///         Ok(Some(challenge.ok_or(SignatureError::Malformed)?.to_owned().into_response()))
    ///     }
    /// }
    /// ```
    fn handshake(&self, request: &Parts, body: &[u8]) -> Result<Option<Response>, SignatureError> {
        let _ = (request, body);
        Ok(None)
    }

    /// Adds information from a verified request to its envelope, such as the type, an id from the body, or headers.
    ///
    /// Envelopes are stored, so do not add credentials. The default implementation adds nothing.
    fn describe(&self, request: &Parts, envelope: &mut Envelope) {
        let _ = (request, envelope);
    }

    /// Returns the scheme's configuration errors, which `build()` reports. They must not contain secrets.
    fn problems(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The reason why a request failed signature verification.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::SignatureError;
/// fn signature(headers: &axum::http::HeaderMap) -> Result<&[u8], SignatureError> {
///     Ok(headers.get("x-signature").ok_or(SignatureError::Malformed)?.as_bytes())
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignatureError {
    /// The signature, or a header that it covers, is missing or cannot be parsed.
    #[error("a signature header is missing or malformed")]
    Malformed,
    /// The signature was made with a different secret or for different content.
    #[error(
        "the signature does not match: the secret is wrong, or the body was modified in transit"
    )]
    Mismatch,
    /// The signature matches, but its timestamp is too far from this machine's clock.
    #[error(
        "the signature's timestamp is outside the tolerance: the request is old, or a clock is wrong"
    )]
    Expired,
}

/// Accepts every request.
pub(super) struct Unverified;

impl Scheme for Unverified {
    fn verify(&self, _: &Parts, _: &[u8]) -> Result<(), SignatureError> {
        Ok(())
    }
}

/// Returns the first value of a header, if it is UTF-8.
pub(super) fn header<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    str::from_utf8(request.headers.get(name)?.as_bytes()).ok()
}

/// Copies the headers whose lowercase name is `wanted`, unless the envelope already has them.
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
