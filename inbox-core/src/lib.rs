//! The traits and types that handler libraries and broker adapters need.
//!
//! Applications should depend on `inbox-runtime`, which re-exports these items. A library that only defines handlers
//! can depend on this crate instead, which has no async runtime and no broker client.
//!
//! # Features
//!
//! | feature | default | enables |
//! |---|---|---|
//! | `postgres` | yes | [`Database`] for PostgreSQL |
//! | `mysql` | no | [`Database`] for MariaDB and MySQL |
//! | `sqlite` | no | [`Database`] for SQLite |
//! | `macros` | yes | the [`macro@inbox_handler`] attribute |
#![cfg_attr(docsrs, feature(doc_cfg))]

#[doc(hidden)]
pub mod __private;
mod broker;
mod database;
mod derived;
mod driver;
mod error;
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
mod executor;
mod fault;
mod handler;
mod interop;
mod message;
#[cfg(all(
    feature = "sea-orm",
    any(feature = "postgres", feature = "sqlite", feature = "mysql")
))]
mod orm;
mod outgoing;
mod publish;
mod tables;
mod tx;

pub use broker::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition, Gap,
    Peer, PublishError, Publisher, Purpose, QueueDepth, Reply, Reservation, Settle, SettleError,
    SettleToken, Source, SourceError,
};
pub use database::Database;
pub use error::{BoxError, ErrorAction, HandlerError};
#[cfg(feature = "prost")]
pub use handler::Protobuf;
pub use handler::{
    AfterDeadLetter, Attempt, Batch, BatchLimits, Batched, CallError, DeadLetterHook, DecodeBatch,
    DecodeError, ExtractError, FailedMessage, FromBatch, FromDelivery, Handled, Handler,
    HandlerCall, HandlerFn, HandlerFuture, HandlerOn, HandlerOutcome, HandlerSpec, HandlerSteps,
    HandlerTx, Hooks, IdempotencyKey, Incoming, IntoHandlerError, Isolation, Message, Middleware,
    Mode, RawBytes, Requirements, RetryDelays, SameDatabase, SharedState, SingleMessage, State,
    StateMap, StateRequirement, Steps, StepsTx,
};
pub use interop::SqlxTx;
pub use message::{
    CLOUD_EVENTS_JSON, CONTENT_ENCODING, ConsumerName, Envelope, Headers, IdProblem,
    InvalidConsumerName, InvalidCreatedAt, InvalidDocument, InvalidMessageId, InvalidTenant,
    InvalidTime, MAX_CREATED_AHEAD, MAX_ID_BYTES, MessageId, PayloadHash, Place, Response, Tenant,
    UnreadablePayload, broker_side_identifier,
};
#[cfg(all(
    feature = "sea-orm",
    any(feature = "postgres", feature = "sqlite", feature = "mysql")
))]
pub use orm::SeaOrmTx;
pub use outgoing::{CAUSATION_ID, CREATED_AT, TENANT_ID};
pub use publish::{MAX_DESTINATION_BYTES, Publish, Publishing};
pub use tables::{InvalidTableNames, TableKind, Tables};
pub use tx::{Savepoint, Tx};

/// Turns an `async fn` into an inbox handler, in a crate that does not depend on `inbox-runtime`.
///
/// The parameters, options and compile errors are the same as for `inbox_runtime::inbox_handler`, which has
/// [the reference](https://docs.rs/inbox-runtime/0.1/inbox_runtime/attr.inbox_handler.html).
///
/// # Examples
///
/// ```
/// use inbox_core::{Tx, inbox_handler};
///
/// #[derive(serde::Deserialize)]
/// pub struct AccountClosed {
///     account: String,
/// }
///
/// #[inbox_handler(consumer = "billing")]
/// pub async fn close(event: AccountClosed, tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
///     let delete = sqlx::query("DELETE FROM accounts WHERE id = $1").bind(event.account);
///     delete.execute(&mut *tx).await?;
///     Ok(())
/// }
/// ```
#[cfg(feature = "macros")]
pub use inbox_macros::inbox_handler;
