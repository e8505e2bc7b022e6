//! Handlers: their options, their parameters, and how the inbox calls them.

mod batch;
mod decode;
mod extract;
mod function;
mod incoming;
mod isolation;
mod outcome;
mod registration;
mod signature;
mod spec;
mod state;
mod steps;

pub use batch::{Batch, Batched, FromBatch, Messages, SingleMessage};
pub use decode::Message;
pub use extract::{Attempt, FromDelivery, IdempotencyKey, State};
pub use function::{Handler, HandlerFn, HandlerFuture, HandlerSteps, HandlerTx};
pub use incoming::Incoming;
pub use isolation::Isolation;
pub use outcome::{CallError, DecodeError, ExtractError, HandlerOutcome, IntoHandlerError};
pub use registration::{HandlerOn, Rejected, SameDatabase};
pub use spec::{BatchLimits, HandlerSpec, Mode, OnDeadLetter, RetryDelays};
pub use state::{Requirements, SharedState, StateMap, StateRequirement};
pub use steps::{StepRequest, StepResult, Steps, StepsTx, lend_tx, worker_steps};
