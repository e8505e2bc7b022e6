//! From the outbox to the broker: take, send, record. The rules of order are in the core's `db/outbox`.

mod fate;
mod pace;
mod round;
mod send;
mod task;

pub(crate) use task::Relay;
