//! Decodes a payload into a handler's first parameter.

use serde::de::DeserializeOwned;

use super::incoming::Incoming;
use super::outcome::DecodeError;

/// A type that a handler can take as its message, decoded from the payload.
///
/// Every type that serde can deserialize without borrowing is one, decoded as JSON from the
/// [body](Incoming::body). A byte order mark is ignored, and an empty body is `null`, so `Option<T>` takes tombstones
/// and events without data. A type with another encoding implements this trait itself.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be the message of an inbox handler",
    label = "not decodable",
    note = "the first parameter is decoded from the body of the message: its type needs `#[derive(serde::Deserialize)]`",
    note = "if `{Self}` is an extractor such as `State<T>`, it belongs behind the transaction"
)]
pub trait Message: Sized {
    /// Decodes the message.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] sends the message to the dead letters: no retry can fix its bytes.
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError>;
}

#[diagnostic::do_not_recommend]
impl<T: DeserializeOwned> Message for T {
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError> {
        incoming.envelope().decode().map_err(DecodeError::new)
    }
}
