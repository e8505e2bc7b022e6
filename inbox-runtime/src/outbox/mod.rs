//! Types for publishing through the outbox and for configuring its relay. See the [guide](crate::guide::outbox).

// The relay takes messages from the outbox, sends them, and records the outcomes.
// `db/tables/outbox` keeps them in order.
mod cursor;
pub(crate) mod local;
mod outcome;
mod resends;
mod rests;
mod round;
mod schedule;
mod send;
mod task;

pub use crate::settings::RelayPolicy;
#[doc(inline)]
pub use inbox_core::outbox::{
    AfterDeadLetter, CAUSATION_ID, CREATED_AT, Publish, Publishing, TENANT_ID,
};
pub(crate) use task::Relay;
