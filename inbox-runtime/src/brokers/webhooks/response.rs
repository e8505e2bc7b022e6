//! Builds HTTP responses.

use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER, TRANSFER_ENCODING};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use inbox_core::adapter::{Disposition, Peer, Reply};
use inbox_core::extract::UnreadablePayload;

use super::scheme::SignatureError;
use crate::log_limit::log_limited;

/// The reason for rejecting a request, sent as `application/problem+json` (RFC 9457).
pub(super) struct Rejection {
    pub(super) status: StatusCode,
    /// This is logged, so it must not quote the request.
    pub(super) detail: String,
    retry_after: Option<Duration>,
}

impl Rejection {
    pub(super) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self {
            status,
            detail: detail.into(),
            retry_after: None,
        }
    }

    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    pub(super) fn unavailable(detail: &str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, detail).retry_after(Duration::ZERO)
    }

    const fn retry_after(mut self, delay: Duration) -> Self {
        self.retry_after = Some(delay);
        self
    }
}

impl From<SignatureError> for Rejection {
    fn from(why: SignatureError) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, why.to_string())
    }
}

impl From<UnreadablePayload> for Rejection {
    fn from(why: UnreadablePayload) -> Self {
        let status = if why.is_too_large() {
            StatusCode::PAYLOAD_TOO_LARGE
        } else {
            StatusCode::BAD_REQUEST
        };
        Self::new(status, format!("the body cannot be read: {why}"))
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let problem = serde_json::json!({
            "status": self.status.as_u16(),
            "title": self.status.canonical_reason(),
            "detail": self.detail,
        });
        let retry_after = self.retry_after.map(|delay| {
            let seconds = delay
                .as_secs()
                .saturating_add(u64::from(delay.subsec_nanos() > 0));
            [(RETRY_AFTER, HeaderValue::from(seconds.max(1)))]
        });
        let content_type = [(CONTENT_TYPE, "application/problem+json")];
        (self.status, content_type, retry_after, problem.to_string()).into_response()
    }
}

/// Returns the response to a settled request. Only an ack can produce a success.
pub(super) fn settled(peer: Peer, disposition: Disposition, reply: Option<Reply>) -> Response {
    let delay = match (disposition, &reply) {
        (Disposition::Ack, Some(Reply::Response(stored))) => return to_http(stored),
        (Disposition::Ack, _) => return StatusCode::OK.into_response(),
        (Disposition::Nack { delay: Some(delay) }, _) => delay,
        _ => Duration::ZERO,
    };
    let rejection = match reply {
        Some(Reply::Invalid(why)) => Rejection::invalid(why),
        Some(Reply::Rejected) => Rejection::invalid("the request was rejected"),
        Some(Reply::PayloadMismatch) => Rejection::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "this `Idempotency-Key` was already used with a different method, URL or body",
        ),
        Some(Reply::InProgress) if peer == Peer::Client => Rejection::new(
            StatusCode::CONFLICT,
            "a request with this `Idempotency-Key` is in progress",
        )
        .retry_after(delay),
        Some(Reply::Failed) => {
            Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, "the request failed")
                .retry_after(delay)
        }
        _ => Rejection::unavailable("the request cannot be processed now").retry_after(delay),
    };
    rejection.into_response()
}

fn to_http(stored: &inbox_core::handler::Response) -> Response {
    let mut response = Response::builder().status(stored.status);
    for (name, value) in stored.headers.iter() {
        // The server sets these itself, because a wrong length would corrupt the connection.
        if CONTENT_LENGTH != name && TRANSFER_ENCODING != name {
            response = response.header(name, value);
        }
    }
    match response.body(Body::from(stored.body.clone())) {
        Ok(response) => response,
        Err(_) => {
            let detail = "the request was processed, but the status or a header of its response is not valid HTTP";
            log_limited!(error, (), ?stored, "{detail}");
            Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, detail).into_response()
        }
    }
}
