//! Decodes a payload into a handler's first parameter.

use std::borrow::Cow;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::incoming::Incoming;
use super::outcome::DecodeError;

/// A type that a handler can take as its message, decoded from the payload.
///
/// This trait is implemented for every type that implements `serde::de::DeserializeOwned`, by decoding the
/// [body](Incoming::body) as JSON. A byte order mark is ignored. An empty body is decoded as `null`, so use `Option<T>`
/// to accept tombstones and events without data.
///
/// An error names the field, such as `/items/3/price`, without its value. It cannot point inside a flattened field, or
/// an enum that is untagged or internally tagged. The key of a map appears only if it is a single word, and otherwise
/// as `*`.
///
/// For another encoding, use [`RawBytes`] or `Protobuf`, or implement this trait on a type that does not implement
/// `Deserialize`.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::{DecodeError, Incoming, Message};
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
    note = "the first parameter is decoded from the body of the message: for JSON, add `#[derive(serde::Deserialize)]`; for another format, take `RawBytes` or implement `Message`",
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

/// A message whose [body](Incoming::body) is not decoded.
///
/// A plain `Vec<u8>` would instead be decoded from a JSON array of numbers.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::RawBytes;
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// #[inbox_handler(consumer = "archive")]
/// async fn archive(RawBytes(scan): RawBytes, tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
///     sqlx::query("INSERT INTO scans (image) VALUES ($1)").bind(&scan[..]).execute(&mut *tx).await?;
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawBytes(pub Bytes);

#[diagnostic::do_not_recommend]
impl Message for RawBytes {
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError> {
        Ok(Self(match incoming.body()? {
            // Only the whole payload is ever borrowed.
            Cow::Borrowed(_) => incoming.envelope().payload.clone(),
            Cow::Owned(body) => body.into(),
        }))
    }
}

/// A message whose [body](Incoming::body) is decoded as Protocol Buffers, with prost 0.14.
///
/// An empty body decodes as `T::default()`.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::Protobuf;
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// #[derive(prost::Message)]
/// struct Order {
///     #[prost(int64, tag = "1")]
///     cents: i64,
/// }
///
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(Protobuf(order): Protobuf<Order>, tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
///     sqlx::query("INSERT INTO charges (cents) VALUES ($1)").bind(order.cents).execute(&mut *tx).await?;
///     Ok(())
/// }
/// ```
#[cfg(feature = "prost")]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protobuf<T>(pub T);

#[cfg(feature = "prost")]
#[diagnostic::do_not_recommend]
impl<T: prost::Message + Default> Message for Protobuf<T> {
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError> {
        let RawBytes(body) = RawBytes::decode(incoming)?;
        T::decode(body).map(Self).map_err(DecodeError::new)
    }
}
