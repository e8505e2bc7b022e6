//! Builds HTTP responses.

use std::time::Duration;

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use inbox_core::adapter::Disposition;
use inbox_core::extract::UnreadablePayload;

use super::scheme::SignatureError;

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
pub(super) fn settled(disposition: Disposition) -> Response {
    let delay = match disposition {
        Disposition::Ack => return StatusCode::OK.into_response(),
        Disposition::Nack { delay: Some(delay) } => delay,
        _ => Duration::ZERO,
    };
    let unavailable = Rejection::unavailable("the request cannot be processed now");
    unavailable.retry_after(delay).into_response()
}
