//! What a handler answers to a client that waits for it.

use std::fmt;

use bytes::Bytes;
use serde::Serialize;

use super::headers::Headers;
use crate::error::HandlerError;

/// What a handler answers to the client of an API. It is remembered with the claim, and repeated to every copy of the
/// request, byte for byte, for as long as the retention.
///
/// A handler that returns one is committed, whatever the status says.
///
/// ```
/// # use inbox_core::{Response, HandlerError};
/// let created = Response::json(201, &[17])?.header("location", "/payments/17");
/// let declined = Response::new(402).body("the card was declined");
/// # assert_eq!((&*created.body, declined.status), (&b"[17]"[..], 402));
/// # Ok::<(), HandlerError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Response {
    /// An HTTP status, from 200 to 599.
    pub status: u16,
    /// HTTP headers, in their order.
    pub headers: Headers,
    /// The body. `Debug` leaves it out.
    pub body: Bytes,
}

impl Response {
    /// An answer with a status and nothing else.
    #[must_use]
    pub fn new(status: u16) -> Self {
        Self {
            status,
            headers: Headers::default(),
            body: Bytes::new(),
        }
    }

    /// An answer with `value` as `application/json`.
    ///
    /// # Errors
    ///
    /// When JSON cannot hold the value, such as a map whose keys are lists.
    pub fn json(status: u16, value: &impl Serialize) -> Result<Self, HandlerError> {
        let body = serde_json::to_vec(value)?;
        Ok(Self::new(status)
            .header("content-type", "application/json")
            .body(body))
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push(name, value);
        self
    }

    /// Sets the body.
    #[must_use]
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Why HTTP cannot carry it (RFC 9110, sections 5.1, 5.5 and 15). Such a handler has failed, and is rolled back.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        if !(200..600).contains(&self.status) {
            let status = self.status;
            return Some(format!(
                "the answer has the status {status}; give one from 200 to 599"
            ));
        }
        let fits_name =
            |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        let fits_value = |byte: &u8| !byte.is_ascii_control() || *byte == b'\t';
        let (name, _) = self.headers.iter().find(|(name, value)| {
            name.is_empty() || !name.bytes().all(fits_name) || !value.iter().all(fits_value)
        })?;
        Some(format!(
            "the answer's header {name:?} is not valid in HTTP; give it a plain name, and a value without control \
             characters"
        ))
    }
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Response")
            .field("status", &self.status)
            .field("headers", &self.headers)
            .field("body_bytes", &self.body.len())
            .finish()
    }
}
