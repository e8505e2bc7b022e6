//! The response that a handler returns to an API client.

use std::fmt;

use bytes::Bytes;
use serde::Serialize;

use super::headers::Headers;
use crate::error::HandlerError;

/// The response that the handler of an idempotent endpoint returns to its client.
///
/// The response is stored with the claim. Every retry of the request gets the same response, byte for byte, until the
/// retention period ends.
///
/// If a handler returns `Ok(response)`, its transaction is committed, even if the status indicates an error.
///
/// # Examples
///
/// ```
/// # use inbox_core::handler::Response;
/// # use inbox_core::HandlerError;
/// let created = Response::json(201, &[17])?.header("location", "/payments/17");
/// let declined = Response::new(402).body("the card was declined");
/// # assert_eq!((&*created.body, declined.status), (&b"[17]"[..], 402));
/// # Ok::<(), HandlerError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Response {
    /// The HTTP status, from 200 to 599.
    pub status: u16,
    /// The HTTP headers, in order.
    pub headers: Headers,
    /// The body, which the `Debug` output omits.
    pub body: Bytes,
}

impl Response {
    /// Creates a response with the given status, no headers and an empty body.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::handler::Response;
    /// # use inbox_core::*;
    /// let response = Response::new(204);
    /// assert!(response.body.is_empty());
    /// ```
    #[must_use]
    pub fn new(status: u16) -> Self {
        Self {
            status,
            headers: Headers::default(),
            body: Bytes::new(),
        }
    }

    /// Creates a response with `value` serialized as JSON and the content type `application/json`.
    ///
    /// # Errors
    ///
    /// Returns an error if `value` cannot be serialized as JSON, for example a map whose keys are lists.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::handler::Response;
    /// # use inbox_core::*;
    /// let response = Response::json(201, &serde_json::json!({ "payment": 17 }))?;
    /// assert_eq!(response.body, r#"{"payment":17}"#);
    /// # Ok::<(), HandlerError>(())
    /// ```
    pub fn json(status: u16, value: &impl Serialize) -> Result<Self, HandlerError> {
        let body = serde_json::to_vec(value)?;
        Ok(Self::new(status)
            .header("content-type", "application/json")
            .body(body))
    }

    /// Appends a header.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::handler::Response;
    /// # use inbox_core::*;
    /// let response = Response::new(201).header("location", "/payments/17");
    /// ```
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push(name, value);
        self
    }

    /// Sets the body. Defaults to an empty body.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::handler::Response;
    /// # use inbox_core::*;
    /// let response = Response::new(402).body("the card was declined");
    /// ```
    #[must_use]
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Returns the reason why this is not a valid HTTP response, if there is one (RFC 9110, sections 5.1, 5.5 and 15).
    ///
    /// If a handler returns an invalid response, it fails and its transaction is rolled back.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        if !(200..600).contains(&self.status) {
            let status = self.status;
            return Some(format!(
                "the response has the status {status}; use one from 200 to 599"
            ));
        }
        let fits_name =
            |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        let fits_value = |byte: &u8| !byte.is_ascii_control() || *byte == b'\t';
        let (name, _) = self.headers.iter().find(|(name, value)| {
            name.is_empty() || !name.bytes().all(fits_name) || !value.iter().all(fits_value)
        })?;
        Some(format!(
            "the response header {name:?} is not valid in HTTP; use a valid header name, and a value without control \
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
