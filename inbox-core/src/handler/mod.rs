//! Handlers: their options, their parameters, and how the inbox calls them.

mod batch;
mod decode;
mod extract;
mod function;
mod hooks;
mod incoming;
mod isolation;
mod middleware;
mod outcome;
mod registration;
mod spec;
mod state;
mod steps;

pub use batch::{Batch, Batched, DecodeBatch, FromBatch, SingleMessage};
#[cfg(feature = "prost")]
pub use decode::Protobuf;
pub use decode::{Message, RawBytes};
pub use extract::{Attempt, FromDelivery, IdempotencyKey, State};
pub use function::{Handler, HandlerFn, HandlerFuture, HandlerSteps, HandlerTx};
pub use hooks::{DeadLetterHook, FailedMessage, Hooks};
pub use incoming::Incoming;
pub use isolation::Isolation;
pub use middleware::{Handled, HandlerCall, Middleware, TxGuard, with_middleware};
pub use outcome::{CallError, DecodeError, ExtractError, HandlerOutcome, IntoHandlerError};
pub use registration::{HandlerOn, Rejected, SameDatabase};
pub use spec::{AfterDeadLetter, BatchLimits, HandlerSpec, Mode, RetryDelays};
pub use state::{Requirements, SharedState, StateMap, StateRequirement};
pub use steps::{StepRequest, StepResult, Steps, StepsTx, lend_tx, worker_steps};
