//! Saves a handler's response in its claim, so that every copy of a request gets the same one.
//!
//! A pass does two things for this: it [keeps](SavedResponse::keep) the response when the handler returns, and its
//! commit writes that into the claim. A crash therefore leaves both or neither.

use std::sync::OnceLock;

use inbox_core::handler::Response;

use super::failure::Failure;
use super::outcome::Retry;

/// The status for a handler that returns no response.
const NO_CONTENT: u16 = 204;

/// Receives the response of one pass.
#[derive(Default)]
pub(crate) struct SavedResponse(OnceLock<Response>);

impl SavedResponse {
    pub(super) fn keep(&self, returned: Option<Response>) -> Result<(), Failure> {
        let response = returned.unwrap_or_else(|| Response::new(NO_CONTENT));
        if let Some(problem) = response.problem() {
            return Err(Failure::bug(problem));
        }
        self.0.get_or_init(|| response);
        Ok(())
    }

    /// Returns `None` unless the handler has returned.
    pub(super) fn get(&self) -> Option<&Response> {
        self.0.get()
    }

    /// Returns the response of a pass that has processed its message.
    pub(crate) fn into_inner(self) -> Result<Response, Retry> {
        self.0.into_inner().ok_or(Retry::INFRASTRUCTURE)
    }
}
