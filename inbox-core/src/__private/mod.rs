//! Internals for the code that the attribute generates. Not covered by semantic versioning.

mod call;
mod constants;
mod process;

pub use call::*;
pub use constants::{Names, consumer_name};
pub use process::ProcessOne;

pub use crate::handler::batch::{DecodeBatch, FromBatch, SingleMessage};
pub use crate::handler::decode::Message;
pub use crate::handler::extract::FromDelivery;
pub use crate::handler::function::{HandlerSteps, HandlerTx};
pub use crate::handler::incoming::Incoming;
pub use crate::handler::isolation::Isolation;
pub use crate::handler::outcome::{CallError, HandlerOutcome};
pub use crate::handler::registration::Rejected;
pub use crate::handler::spec::{AfterDeadLetter, BatchLimits, HandlerSpec, Mode};
pub use crate::handler::state::Requirements;
pub use crate::handler::{HandlerFn, RetryDelays};
pub use crate::message::Place;
pub use crate::tx::Tx;
