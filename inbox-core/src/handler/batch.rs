//! The parameters of a handler that takes several messages in one call.

use std::ops::{Deref, DerefMut};
use std::slice;
use std::vec;

use super::decode::Message;
use super::extract::{FromDelivery, State};
use super::incoming::Incoming;
use super::outcome::{CallError, DecodeError, ExtractError};
use super::state::{Requirements, SharedState};
use crate::message::{MessageId, Tenant};

/// The messages that a batch handler processes in one transaction.
///
/// A handler with the option `batch(max = ..)` takes a `Batch` as its first parameter. It contains at least one
/// message, in arrival order. Duplicates and messages that cannot be decoded are left out.
///
/// If the handler fails, the transaction is rolled back and the batch is split in half and retried, until the failing
/// message is isolated.
///
/// # Examples
///
/// ```
/// use inbox_core::{Batch, MessageId};
///
/// struct Payment { account: i64, cents: i64 }
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // The inbox creates batches. In a unit test, collect one from ids and messages.
/// let payments: Batch<Payment> = [
///     (MessageId::new("p-1")?, Payment { account: 7, cents: 100 }),
///     (MessageId::new("p-2")?, Payment { account: 8, cents: 250 }),
/// ]
/// .into_iter()
/// .collect();
/// // Build one array per column, to bind to `unnest($1, $2)`.
/// let accounts: Vec<i64> = payments.iter().map(|payment| payment.account).collect();
/// let ids: Vec<&str> = payments.iter().map(|payment| payment.id().as_str()).collect();
/// # assert_eq!((accounts, ids), (vec![7, 8], vec!["p-1", "p-2"]));
/// # assert_eq!(payments.iter().map(|payment| payment.cents).sum::<i64>(), 350);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch<M>(Vec<Batched<M>>);

/// A message of a [`Batch`], with its id. Dereferences to the message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batched<M> {
    id: MessageId,
    message: M,
}

impl<M> Batched<M> {
    /// Returns the message's id.
    #[must_use]
    pub const fn id(&self) -> &MessageId {
        &self.id
    }

    /// Returns the message without its id.
    #[must_use]
    pub fn into_message(self) -> M {
        self.message
    }
}

impl<M> Deref for Batched<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.message
    }
}

impl<M> DerefMut for Batched<M> {
    fn deref_mut(&mut self) -> &mut M {
        &mut self.message
    }
}

impl<M> Batch<M> {
    /// Returns the number of messages.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the batch has no messages. The inbox never passes an empty batch to a handler.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns an iterator over the messages, in arrival order.
    pub fn iter(&self) -> slice::Iter<'_, Batched<M>> {
        self.0.iter()
    }

    /// Returns the messages as a mutable slice, for example to sort them.
    #[must_use]
    pub fn as_mut_slice(&mut self) -> &mut [Batched<M>] {
        &mut self.0
    }
}

impl<M> FromIterator<(MessageId, M)> for Batch<M> {
    fn from_iter<I: IntoIterator<Item = (MessageId, M)>>(messages: I) -> Self {
        let batched = |(id, message)| Batched { id, message };
        Self(messages.into_iter().map(batched).collect())
    }
}

impl<M> IntoIterator for Batch<M> {
    type Item = Batched<M>;
    type IntoIter = vec::IntoIter<Batched<M>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, M> IntoIterator for &'a Batch<M> {
    type Item = &'a Batched<M>;
    type IntoIter = slice::Iter<'a, Batched<M>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

/// The first parameter of a batch handler. Implemented for [`Batch<M>`] where `M` is a [`Message`].
#[diagnostic::on_unimplemented(
    message = "a handler with `batch(..)` takes `Batch<M>`, found `{Self}`",
    label = "not a batch",
    note = "write `Batch<M>`, where `M` is the type of one message, or remove `batch(..)` from the attribute"
)]
pub trait DecodeBatch: Sized {
    /// Decodes the messages of a batch.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::DecodeBatch`] with the positions of the messages that cannot be decoded. If the batch has
    /// only one message, returns [`CallError::Decode`] instead.
    fn decode_all(incoming: &[Incoming<'_>]) -> Result<Self, CallError>;
}

impl<M: Message> DecodeBatch for Batch<M> {
    fn decode_all(incoming: &[Incoming<'_>]) -> Result<Self, CallError> {
        let mut batch = Vec::with_capacity(incoming.len());
        let mut undecodable = Vec::new();
        for (position, incoming_one) in incoming.iter().enumerate() {
            match M::decode(incoming_one) {
                Ok(message) => batch.push(Batched {
                    id: incoming_one.id().clone(),
                    message,
                }),
                Err(error) if incoming.len() == 1 => return Err(error.into()),
                Err(_) => undecodable.push(position),
            }
        }
        if undecodable.is_empty() {
            Ok(Self(batch))
        } else {
            Err(CallError::DecodeBatch(undecodable))
        }
    }
}

/// The first parameter of a handler without the `batch` option. Implemented for every [`Message`].
///
/// The attribute uses this bound instead of [`Message`] when the parameter is written as `Batch<..>`, to give a clearer
/// compile error.
#[diagnostic::on_unimplemented(
    message = "`{Self}` needs the option `batch`",
    label = "this handler takes one message",
    note = "add `batch(max = 100)` to the attribute, or take the message itself"
)]
pub trait SingleMessage: Sized {
    /// Decodes the message.
    ///
    /// # Errors
    ///
    /// Returns the error of [`Message::decode`].
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError>;
}

#[diagnostic::do_not_recommend]
impl<T: Message> SingleMessage for T {
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError> {
        Message::decode(incoming)
    }
}

/// An extractor for batch handlers: a type that they can take as a parameter after the transaction.
///
/// This is the batch equivalent of [`FromDelivery`].
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::{ExtractError, FromBatch, Incoming};
/// # use inbox_core::*;
/// struct TotalBytes(usize);
///
/// impl FromBatch for TotalBytes {
///     fn from_batch(incoming: &[Incoming<'_>]) -> Result<Self, ExtractError> {
///         Ok(TotalBytes(incoming.iter().map(|one| one.envelope().payload.len()).sum()))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not available to a handler with `batch(..)`",
    label = "not for a batch",
    note = "a batch has no id, attempt or headers of its own: get the id from each message (`for order in &orders {{ order.id() }}`), and read other metadata in an `impl Message` for the message type",
    note = "for a value passed to the builder's `.state(..)`, use the inbox's own `State<T>`, not axum's; for your own extractor, implement `FromBatch`"
)]
pub trait FromBatch: Sized {
    /// Declares the state that this extractor needs, so that `build()` can check for it. Called once, at startup.
    fn requirements(requirements: &mut Requirements) {
        let _ = requirements;
    }

    /// Extracts the value for one batch.
    ///
    /// # Errors
    ///
    /// See [`FromDelivery::from_delivery`]. The batch is split until the error applies to a single message.
    fn from_batch(incoming: &[Incoming<'_>]) -> Result<Self, ExtractError>;
}

impl<T: SharedState> FromBatch for State<T> {
    fn requirements(requirements: &mut Requirements) {
        <Self as FromDelivery>::requirements(requirements);
    }

    fn from_batch(incoming: &[Incoming<'_>]) -> Result<Self, ExtractError> {
        from_first(incoming)
    }
}

/// The messages of a batch all have the same tenant.
impl FromBatch for Tenant {
    fn requirements(requirements: &mut Requirements) {
        requirements.tenant();
    }

    fn from_batch(incoming: &[Incoming<'_>]) -> Result<Self, ExtractError> {
        from_first(incoming)
    }
}

fn from_first<T: FromDelivery>(incoming: &[Incoming<'_>]) -> Result<T, ExtractError> {
    match incoming.first() {
        Some(first) => T::from_delivery(first),
        None => Err(ExtractError::misconfigured("the batch is empty")),
    }
}
