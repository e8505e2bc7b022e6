//! The traits and types that handler libraries and broker adapters need.
//!
//! Applications should depend on `inbox-runtime`, which re-exports these items. A library that only defines handlers
//! can depend on this crate instead, which has no async runtime and no broker client.
//!
//! # Features
//!
//! | feature | default | enables |
//! |---|---|---|
//! | `postgres` | yes | [`Database`](handler::Database) for PostgreSQL |
//! | `mysql` | no | [`Database`](handler::Database) for MariaDB and MySQL |
//! | `sqlite` | no | [`Database`](handler::Database) for SQLite |
//! | `macros` | yes | the [`macro@inbox_handler`] attribute |
#![cfg_attr(docsrs, feature(doc_cfg))]

#[doc(hidden)]
pub mod __internal;
#[doc(hidden)]
pub mod __private;
mod after_commit;
mod broker;
mod database;
mod derived;
mod driver;
mod error;
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
mod executor;
mod fault;
pub mod handler;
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

pub use error::{BoxError, HandlerError};
pub use handler::batch::Batch;
pub use handler::extract::State;
pub use handler::steps::Steps;
pub use message::{Envelope, MessageId, Place};
pub use tx::Tx;

/// Traits and types for writing a broker adapter. Start with [`Source`](adapter::Source).
pub mod adapter {
    pub use crate::broker::{
        Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition,
        Gap, Log, LogPosition, Peer, PublishError, PublishRisk, Publisher, Purpose, QueueDepth,
        Reservation, Settle, SettleError, SettleToken, Source, SourceError,
    };
}

/// Parameters and payload formats for handlers, and the errors of reading a message.
///
/// Implement [`Message`](extract::Message) for a custom payload format, or [`FromDelivery`](extract::FromDelivery) for
/// a custom extractor.
pub mod extract {
    pub use crate::handler::batch::{Batched, FromBatch};
    #[cfg(feature = "prost")]
    pub use crate::handler::decode::Protobuf;
    pub use crate::handler::decode::{Message, RawBytes};
    pub use crate::handler::extract::{Attempt, FromDelivery, IdempotencyKey};
    pub use crate::handler::incoming::Incoming;
    pub use crate::handler::outcome::{DecodeError, ExtractError};
    pub use crate::handler::state::{Requirements, SharedState};
    pub use crate::message::{
        Headers, InvalidCreatedAt, InvalidMessageId, InvalidTenant, InvalidTime, Tenant,
        UnreadablePayload,
    };
}

/// Code that wraps handlers inside their transaction. Start with [`Middleware`](middleware::Middleware).
pub mod middleware {
    pub use crate::handler::middleware::{Handled, HandlerCall, Middleware};
}

/// Publishing messages in a transaction.
pub mod outbox {
    pub use crate::handler::spec::AfterDeadLetter;
    pub use crate::outgoing::{CAUSATION_ID, CREATED_AT, TENANT_ID};
    pub use crate::publish::{Publish, Publishing};
}

/// The names of the inbox's tables.
pub mod schema {
    pub use crate::tables::{InvalidTableNames, TableKind, Tables};
}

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
