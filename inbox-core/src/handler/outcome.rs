//! The results and errors of a handler call.

use crate::error::{BoxError, HandlerError};
use crate::message::without_values;

/// The error returned when a payload cannot be decoded. The message is dead-lettered.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::DecodeError;
/// fn text(payload: &[u8]) -> Result<&str, DecodeError> {
///     std::str::from_utf8(payload).map_err(DecodeError::new)
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[error("the payload cannot be decoded: {0}")]
pub struct DecodeError(#[source] BoxError);

impl DecodeError {
    /// Wraps a decoder's error.
    ///
    /// The error's text is logged, so it should not quote the payload. Payload values are removed automatically from a
    /// `serde_json::Error`.
    pub fn new(source: impl Into<BoxError>) -> Self {
        let source: BoxError = source.into();
        match source.downcast_ref() {
            Some(json) => Self(without_values(json).into()),
            None => Self(source),
        }
    }
}

/// The error returned when an extractor fails, which blames either the message or the configuration.
///
/// See [`FromDelivery`](crate::extract::FromDelivery) for an example.
#[derive(Debug, thiserror::Error)]
#[error("a handler argument cannot be provided: {source}")]
pub struct ExtractError {
    source: BoxError,
    is_rejected: bool,
}

impl ExtractError {
    /// Creates an error that dead-letters the message, for example because it lacks a required header.
    pub fn reject(source: impl Into<BoxError>) -> Self {
        Self {
            source: source.into(),
            is_rejected: true,
        }
    }

    /// Creates an error for a problem that affects every message, such as missing state.
    ///
    /// It raises an alert. The message stays unacknowledged, and is retried without counting an attempt.
    pub fn misconfigured(source: impl Into<BoxError>) -> Self {
        Self {
            source: source.into(),
            is_rejected: false,
        }
    }

    /// Returns `true` if this error [rejects](Self::reject) the message.
    #[must_use]
    pub const fn is_rejected(&self) -> bool {
        self.is_rejected
    }
}

/// The error returned by a handler call. The variant determines what happens to the message.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The message cannot be decoded. It is dead-lettered immediately.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The messages at these positions of a batch cannot be decoded. The batch is retried without them.
    #[error("some messages of the batch cannot be decoded")]
    DecodeBatch(Vec<usize>),
    /// An extractor rejected the message, or found a problem in the configuration.
    #[error(transparent)]
    Extract(#[from] ExtractError),
    /// The handler returned an error. The message is retried until it runs out of attempts, and then dead-lettered.
    #[error(transparent)]
    Handler(HandlerError),
}

/// An error type that a handler can return. Implemented for every type that converts into [`HandlerError`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a handler error",
    label = "not a handler error",
    note = "write `-> Result<(), HandlerError>`, or implement `std::error::Error` for `{Self}`, which must be `Send + Sync + 'static`",
    note = "a boxed error is `Box<dyn Error + Send + Sync>`"
)]
pub trait IntoHandlerError: Into<HandlerError> {}

#[diagnostic::do_not_recommend]
impl<E: Into<HandlerError>> IntoHandlerError for E {}

/// The return type of a handler: `Result<(), E>`, where `E` converts into [`HandlerError`].
#[diagnostic::on_unimplemented(
    message = "an inbox handler must return `Result<(), E>`, found `{Self}`",
    label = "not a handler result",
    note = "write `-> Result<(), HandlerError>`; `E` can be any type that implements `std::error::Error + Send + Sync + 'static`",
    note = "store a value through `tx` and return `Ok(())`"
)]
pub trait HandlerOutcome {
    /// Converts the handler's return value into the result that the inbox expects.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Handler`] if the handler returned an error.
    fn into_outcome(self) -> Result<(), CallError>;
}

impl<E: IntoHandlerError> HandlerOutcome for Result<(), E> {
    fn into_outcome(self) -> Result<(), CallError> {
        self.map_err(|error| CallError::Handler(error.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("wrapped")]
    struct Wrapper(#[source] HandlerError);

    #[test]
    fn json_errors_from_a_custom_decoder_do_not_quote_the_payload() {
        let error = DecodeError::new(serde_json::from_str::<u8>("4111").unwrap_err());
        assert!(!format!("{error} {error:?}").contains("4111"), "{error}");
    }

    #[test]
    fn a_rejection_is_found_through_wrappers() {
        let returned: Result<(), Wrapper> = Err(Wrapper(HandlerError::reject("no")));
        let Err(CallError::Handler(error)) = returned.into_outcome() else {
            panic!("not a handler error")
        };
        assert!(error.is_rejected());
        assert_eq!(error.to_string(), "wrapped");
    }

    #[test]
    fn a_delay_survives_a_boxed_error_and_question_marks() {
        let delay = std::time::Duration::from_secs(7);
        let boxed = || -> Result<(), BoxError> {
            Err(HandlerError::retry_after(delay, "later").into_error())?
        };
        let handler = || -> Result<(), HandlerError> { Ok(boxed()?) };
        assert_eq!(handler().unwrap_err().delay(), Some(delay));
    }

    #[test]
    fn a_rejection_survives_anyhow_and_a_transparent_wrapper() {
        #[derive(Debug, thiserror::Error)]
        #[error(transparent)]
        struct Transparent(HandlerError);

        let no = || HandlerError::reject("no");
        for error in [
            HandlerError::from(anyhow::Error::from(no())),
            anyhow::anyhow!(no()).into(),
            anyhow::Error::from(no().into_error()).into(),
            Transparent(no()).into(),
        ] {
            assert!(error.is_rejected());
            assert_eq!(format!("{error:?}"), "no");
        }
    }

    #[test]
    fn a_plain_error_asks_for_no_delay_or_rejection() {
        let returned: Result<(), std::fmt::Error> = Err(std::fmt::Error);
        let Err(CallError::Handler(error)) = returned.into_outcome() else {
            panic!("not a handler error")
        };
        assert!(!error.is_rejected());
        assert_eq!(error.delay(), None);
    }
}
