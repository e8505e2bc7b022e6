//! Traits, transaction, message types and SQL of the inbox framework: what a crate of handlers, a broker
//! adapter or a database needs to know, without an executor and without any broker.
//!
//! An application depends on `inbox-runtime`, which re-exports everything here; a library of handlers
//! depends on this crate alone.
//!
//! # Features
//!
//! | feature | default | what it adds |
//! |---|---|---|
//! | `postgres` | yes | [`InboxDatabase`] for PostgreSQL |
//! | `mysql` | no | [`InboxDatabase`] for MariaDB and MySQL |
//! | `sqlite` | no | [`InboxDatabase`] for SQLite |
//! | `macros` | yes | the attribute [`macro@inbox_handler`] |
#![cfg_attr(docsrs, feature(doc_cfg))]

#[doc(hidden)]
pub mod __private;
mod broker;
mod db;
mod dead_letter;
mod error;
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
mod executor;
mod fault;
mod handler;
mod message;
mod outgoing;
mod publish;
mod session;
mod tables;
mod tx;

pub use broker::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition, Peer,
    PublishError, Publisher, Reply, Reservation, Settle, SettleError, SettleToken, Source,
    SourceError,
};
pub use db::{
    Aggregate, Claim, ClaimKey, Claimed, Claims, CommitOutcome, Counted, DeadLetterStore, Dialect,
    Done, Ended, Ending, ErrorClass, Existing, Expiring, Fate, Finding, FoundClaim, Heard,
    InboxDatabase, Inspection, Isolation, Kept, Known, Lease, LeaseTerms, LeasedMessage, Look,
    MigrationError, OutboxEntry, OutboxRows, OutboxSize, OutboxState, Poll, PurgeBatch,
    PurgePosition, Purged, Received, ReplayRecord, ReplayRequest, Requisites, Retention, Round,
    RoundBegin, RowKey, Scan, Selection, Severity, StepAnswer, StepLease, StepRows, StepState,
    StoppedAggregate, StoredContent, StoredRows, TransactionOptions, Turn, Unsent, WaitingMessage,
};
#[doc(hidden)]
pub use db::{
    ClosedUnlessDone, Filed, MessageState, Report, ReportRows, Sleepers, StoredEntry, SurveyRows,
    TableSize, TestRows, Unfinished, WaitingEntry, WorkLeft, migrations,
};
pub use dead_letter::{
    DeadLetter, DeadLetterEntry, DeadLetterOrder, DeadLetterQuery, DeadLetterReason,
    DeadLetterState, ExistingEntry, FailureText, StoredDeadLetter, UnknownReason,
};
#[doc(hidden)]
pub use error::with_causes;
pub use error::{BoxError, HandlerError};
#[doc(hidden)]
pub use fault::StatementFault;
#[doc(hidden)]
pub use handler::StepRequest;
pub use handler::{
    Attempt, Batch, BatchLimits, Batched, CallError, DecodeError, ExtractError, FromBatch,
    FromDelivery, Handler, HandlerFn, HandlerFuture, HandlerOn, HandlerOutcome, HandlerSpec,
    HandlerSteps, HandlerTx, IdempotencyKey, Incoming, IntoHandlerError, Message, Messages, Mode,
    OnDeadLetter, Requirements, RetryDelays, SameDatabase, SharedState, SingleMessage, State,
    StateMap, StateRequirement, Steps, StepsTx,
};
pub use message::{
    CLOUD_EVENTS_JSON, CONTENT_ENCODING, ConsumerName, Envelope, Headers, IdFrom, IdProblem,
    IdSource, InvalidConsumerName, InvalidDocument, InvalidMessageId, InvalidTime, MAX_ID_BYTES,
    MessageId, NotBefore, OrderBy, PayloadHash, Response, UnreadablePayload,
    broker_side_identifier,
};
pub use outgoing::CAUSATION_ID;
#[doc(hidden)]
pub use publish::application_writes;
pub use publish::{MAX_DESTINATION_BYTES, Publish, Publishing};
pub use session::{Layout, Session};
pub use tables::{InvalidTableNames, Tables};
pub use tx::{Savepoint, Tx};

#[cfg(feature = "macros")]
#[doc = include_str!("../docs/inbox_handler.md")]
pub use inbox_macros::inbox_handler;
