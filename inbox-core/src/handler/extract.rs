//! Extractors: the parameters of a handler that follow its transaction.

use std::any::type_name;

use super::incoming::Incoming;
use super::outcome::ExtractError;
use super::state::{Requirements, SharedState};
use crate::derived::Origin;
use crate::message::{Envelope, Headers, MessageId, Tenant};

/// An extractor: a type that a handler can take as a parameter after the transaction.
///
/// Implement this trait to pass your own types to handlers.
///
/// # Examples
///
/// ```
/// use inbox_core::extract::{ExtractError, FromDelivery, Incoming};
///
/// struct Region(String);
///
/// impl FromDelivery for Region {
///     fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
///         let region = incoming.envelope().headers.get_str("x-region");
///         let region = region.ok_or_else(|| ExtractError::reject("the header `x-region` is missing"))?;
///         Ok(Region(region.to_owned()))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not available to inbox handlers",
    label = "not an extractor",
    note = "for a value passed to the builder's `.state(..)`, use the inbox's own `State<T>`, not axum's; for a part of the message, implement `FromDelivery`",
    note = "run statements on the transaction: those on a pool are not rolled back together with the claim",
    note = "a handler takes only one message, as its first parameter"
)]
pub trait FromDelivery: Sized {
    /// Declares the state that this extractor needs, so that `build()` can check for it. Called once, at startup.
    fn requirements(requirements: &mut Requirements) {
        let _ = requirements;
    }

    /// Extracts the value for one message.
    ///
    /// # Errors
    ///
    /// Return [`ExtractError::reject`] if the message is invalid, and [`ExtractError::misconfigured`] if no message
    /// could succeed.
    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError>;
}

/// An extractor for application state that was passed to the builder's `state` method.
///
/// The value is looked up by its type and cloned for each call. Wrap it in an `Arc` if cloning is expensive. `build()`
/// fails if a handler takes state that the builder does not have.
///
/// # Examples
///
/// ```
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// #[derive(Clone)]
/// struct Rates { percent: i64 }
///
/// #[inbox_handler(consumer = "commission")]
/// async fn pay(order: Order, tx: &mut Tx<Postgres>, State(rates): State<Rates>) -> Result<(), HandlerError> {
///     println!("commission: {}", order.cents * rates.percent / 100);
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State<T>(pub T);

impl<T: SharedState> FromDelivery for State<T> {
    fn requirements(requirements: &mut Requirements) {
        requirements.state::<T>();
    }

    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        incoming.state::<T>().cloned().map(Self).ok_or_else(|| {
            ExtractError::misconfigured(format!(
                "no state of type `{}`; add `.state(value)` to the builder",
                type_name::<T>()
            ))
        })
    }
}

impl FromDelivery for MessageId {
    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        Ok(incoming.id().clone())
    }
}

impl FromDelivery for Tenant {
    fn requirements(requirements: &mut Requirements) {
        requirements.tenant();
    }

    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        match incoming.id().tenant() {
            Some(name) => Ok(Self(name.into())),
            None => Err(ExtractError::misconfigured(
                "the message was received without a tenant; add `.tenant(place)` to the builder, or use \
                 `MessageId::tenant` if some messages have none, such as those stored before you added it and local \
                 ones that were published without a tenant",
            )),
        }
    }
}

impl FromDelivery for Headers {
    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        Ok(incoming.envelope().headers.clone())
    }
}

impl FromDelivery for Envelope {
    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        Ok(incoming.envelope().clone())
    }
}

/// An extractor for the number of the current attempt, starting at 1.
///
/// Only counted failures increase it. Retries after an outage or a transaction conflict do not.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::Attempt;
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, tx: &mut Tx<Postgres>, Attempt(attempt): Attempt) -> Result<(), HandlerError> {
///     println!("attempt {attempt}");
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt(pub u32);

impl FromDelivery for Attempt {
    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        Ok(Self(incoming.attempt()))
    }
}

/// An extractor that derives idempotency keys for calls to external services.
///
/// An external call is not rolled back with the transaction, so a retry repeats it. If the service accepts an
/// idempotency key, it can recognize the repeat. The key depends only on the inbox's namespace, the consumer, the
/// message id, the tenant and the step name. It stays the same across attempts, restarts and restores, and differs
/// between installations.
///
/// A replay or rerun also uses the same key, so a service that still remembers the key does not act again.
///
/// [`Steps`](crate::Steps) also stores the result of each call, and does not hold a transaction open during it.
///
/// # How keys and outgoing ids are derived
///
/// These derivations will not change. Each computes the SHA-256 hash of a list of parts. A part is encoded as its
/// length in bytes, as a 64-bit big-endian integer, followed by its UTF-8 bytes.
///
/// | Value | Parts | Format |
/// |---|---|---|
/// | Idempotency key | `idempotency-key`, namespace, consumer, message id, step | 64 hexadecimal digits |
/// | Outgoing id | `message-id`, namespace, consumer, message id, rerun, destination, type, position | A version 8 UUID from the first 16 bytes |
///
/// The *position* is the number of ids that were already derived for this message, destination and type, in decimal.
/// Messages that were rolled back to a savepoint do not count. A missing type is empty. So is *rerun*, unless an
/// operator runs a processed message again. It is then `replay:` and the replay id, or `dead-letter:ID:N` for a dead
/// letter that was replayed `N` times before. In a dead-letter hook, it is `hook:`. A tenant is one more part at the
/// end.
///
/// For example, with the namespace `shop`, the consumer `billing` and the message `m-1`:
///
/// - The key of the step `charge` is `12dc2e6d6b03c182f5e1e186cd313ae2e1547061df8c4c8632fd57a908d0364b`.
/// - The id of the first untyped message to `charges` is `4589eca5-88e4-8c51-9349-9fcfe545b814`.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::IdempotencyKey;
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// # async fn charge_card(_: i64, _: String) -> Result<(), HandlerError> { Ok(()) }
/// #[inbox_handler(consumer = "billing")]
/// async fn bill(order: Order, tx: &mut Tx<Postgres>, key: IdempotencyKey) -> Result<(), HandlerError> {
///     charge_card(order.cents, key.step("charge")).await
/// }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IdempotencyKey {
    namespace: String,
    consumer: String,
    message_id: String,
    tenant: Option<String>,
}

impl IdempotencyKey {
    /// Creates the key of a message without a tenant, for example to call a handler in a unit test.
    #[must_use]
    pub fn new(namespace: &str, consumer: &str, message_id: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            consumer: consumer.to_owned(),
            message_id: message_id.to_owned(),
            tenant: None,
        }
    }

    /// Returns the idempotency key of one call, as 64 hexadecimal digits.
    ///
    /// Use a different step name for each external call in a handler.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::extract::IdempotencyKey;
    /// # use inbox_core::*;
    /// let key = IdempotencyKey::new("shop", "billing", "order-17");
    /// assert_eq!(key.step("charge").len(), 64);
    /// assert_ne!(key.step("charge"), key.step("refund"));
    /// ```
    #[must_use]
    pub fn step(&self, step: &str) -> String {
        let origin = Origin {
            namespace: &self.namespace,
            consumer: &self.consumer,
            message_id: &self.message_id,
            tenant: self.tenant.as_deref(),
        };
        origin.idempotency_key(step)
    }
}

impl FromDelivery for IdempotencyKey {
    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        Ok(incoming.into())
    }
}

impl From<&Incoming<'_>> for IdempotencyKey {
    fn from(incoming: &Incoming<'_>) -> Self {
        let (consumer, id) = (incoming.consumer(), incoming.id());
        Self {
            tenant: id.tenant().map(str::to_owned),
            ..Self::new(incoming.namespace(), consumer, id.as_str())
        }
    }
}
