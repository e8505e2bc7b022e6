//! Decodes a payload into a handler's first parameter.

use serde::de::DeserializeOwned;

use super::incoming::Incoming;
use super::outcome::DecodeError;

/// A type that a handler can take as its message, decoded from the payload.
///
/// This trait is implemented for every type that implements `serde::de::DeserializeOwned`, by decoding the
/// [body](Incoming::body) as JSON. A byte order mark is ignored. An empty body is decoded as `null`, so use `Option<T>`
/// to accept tombstones and events without data.
///
/// For another format, implement this trait on a type that does not implement `Deserialize`.
///
/// # Examples
///
/// ```
/// # use inbox_core::*;
/// struct Text(String);
///
/// impl Message for Text {
///     fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError> {
///         String::from_utf8(incoming.body()?.into_owned()).map(Text).map_err(DecodeError::new)
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the message of an inbox handler",
    label = "not decodable",
    note = "the first parameter is decoded from the body of the message: its type needs `#[derive(serde::Deserialize)]`",
    note = "if `{Self}` is an extractor such as `State<T>`, move it after the transaction"
)]
pub trait Message: Sized {
    /// Decodes the message.
    ///
    /// # Errors
    ///
    /// Returns an error if the payload is invalid. The message is then dead-lettered without a retry.
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError>;
}

#[diagnostic::do_not_recommend]
impl<T: DeserializeOwned> Message for T {
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError> {
        incoming.envelope().decode().map_err(DecodeError::new)
    }
}
