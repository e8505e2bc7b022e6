//! Handles one request, and enforces the time and memory limits.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{OriginalUri, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::assignment::Requests;
use super::message;
use super::response::{self, Rejection};
use super::settings::Settings;
use crate::log_limit::log_limited;
use crate::log_mask::masked;

/// Bodies up to this size need no reservation, so attackers who fill the buffer cannot block ordinary requests.
const SMALL_BODY: usize = 64 << 10;

/// The minimum size charged for a waiting request, which limits their number.
const MIN_WEIGHT: usize = 16 << 10;

pub(super) fn router<S: Clone + Send + Sync + 'static>(
    settings: &Settings,
    requests: Arc<Requests>,
) -> Router<S> {
    if !settings.has_valid_path() {
        return Router::new();
    }
    let room = || {
        Arc::new(Semaphore::new(
            settings.max_buffered.min(Semaphore::MAX_PERMITS),
        ))
    };
    let route = Arc::new(Route {
        settings: settings.clone(),
        requests,
        arriving: room(),
        waiting: room(),
    });
    let handler = move |request| async move {
        let response = route.receive(request).await;
        response.unwrap_or_else(|rejection| route.reject(rejection))
    };
    Router::new().route(&settings.path, axum::routing::on(settings.methods, handler))
}

struct Route {
    settings: Settings,
    requests: Arc<Requests>,
    /// The byte budget for bodies that are not verified yet.
    arriving: Arc<Semaphore>,
    /// The byte budget for requests that wait to be settled.
    waiting: Arc<Semaphore>,
}

impl Route {
    async fn receive(&self, request: Request) -> Result<Response, Rejection> {
        let settings = &self.settings;
        let (mut request, body) = request.into_parts();
        if let Some(OriginalUri(whole)) = request.extensions.get() {
            request.uri = whole.clone();
        }
        let body = timeout(settings.body_timeout, self.read(body))
            .await
            .map_err(|_| {
                Rejection::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the body")
            })??;
        if let Some(response) = settings.scheme.handshake(&request, &body)? {
            return Ok(response);
        }
        let envelope = message::envelope(settings, &request, body)?;

        let weight = envelope.payload.len().max(MIN_WEIGHT);
        let room = reserve(&self.waiting, weight.min(settings.max_buffered))?;
        let settling = self.requests.submit(envelope, room);
        let disposition = timeout(settings.deadline, settling)
            .await
            .map_err(|_| {
                Rejection::unavailable("the request was not finished within the deadline")
            })?
            .ok_or_else(|| Rejection::unavailable("the inbox is not running"))?;
        Ok(response::settled(disposition))
    }

    /// Reads the body. Reserves memory for the bytes received, not for the declared length.
    async fn read(&self, mut body: Body) -> Result<Bytes, Rejection> {
        let limit = self.settings.max_body;
        let too_large = || {
            Rejection::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("the body is larger than {limit} bytes"),
            )
        };
        if body.size_hint().lower() > limit as u64 {
            return Err(too_large());
        }
        let (mut bytes, mut room) = (Vec::new(), reserve(&self.arriving, 0)?);
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| Rejection::invalid("the body is incomplete"))?;
            let data = frame.into_data().unwrap_or_default();
            let length = bytes.len() + data.len();
            if length > limit {
                return Err(too_large());
            }
            if length > SMALL_BODY {
                room.merge(reserve(&self.arriving, length - room.num_permits())?);
            }
            bytes.extend_from_slice(&data);
        }
        Ok(bytes.into_boxed_slice().into())
    }

    /// Warns once a minute per status, so that a wrong secret is visible but an attacker cannot flood the log.
    fn reject(&self, rejection: Rejection) -> Response {
        let (path, status, why) = (
            &self.settings.path,
            rejection.status.as_u16(),
            masked(&rejection.detail),
        );
        log_limited!(
            warn,
            (path, status),
            path,
            status,
            why,
            "rejected a request"
        );
        if let Some(on_rejected) = &*self.requests.on_rejected.lock() {
            on_rejected(status);
        }
        rejection.into_response()
    }
}

fn reserve(room: &Arc<Semaphore>, bytes: usize) -> Result<OwnedSemaphorePermit, Rejection> {
    Arc::clone(room)
        .try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX))
        .map_err(|_| Rejection::unavailable("too many requests are waiting"))
}
