//! Internals for the code that the attribute generates, and for `inbox-runtime`. Not covered by semantic versioning.

mod call;
mod constants;
mod process;

pub use call::*;
pub use constants::{Names, consumer_name};
pub use process::ProcessOne;

pub use crate::handler::{
    AfterDeadLetter, BatchLimits, CallError, DecodeBatch, FromBatch, FromDelivery, HandlerFn,
    HandlerOutcome, HandlerSpec, HandlerSteps, HandlerTx, Incoming, Isolation, Message, Mode,
    Rejected, Requirements, RetryDelays, SingleMessage,
};
pub use crate::message::Place;
pub use crate::tx::Tx;

// For `inbox-runtime`.
pub use crate::database::Backend;
pub use crate::database::errors::{self, ErrorClass};
pub use crate::database::outbox::{channel, storable_key};
pub use crate::derived::deduplication_id;
pub use crate::error::{chain, with_causes};
pub use crate::fault::StatementFault;
pub use crate::handler::{
    StepRequest, StepResult, TxGuard, lend_tx, with_middleware, worker_steps,
};
pub use crate::message::{
    StoredId, broker_side_time, inventory, read_document, restore_unsigned, stored_id,
    take_unsigned, unreadable_at, write_document,
};
pub use crate::outgoing::{Cause, RunningCall, Target};
pub use crate::publish::application_writes;
pub use crate::tx::WorkerTx;

/// Changes the driver's transaction depth.
pub mod driver {
    pub use crate::driver::{begin, commit, depth, rollback, start_rollback};
}
