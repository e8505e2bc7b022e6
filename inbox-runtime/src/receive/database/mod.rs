//! The database as one more source: of stored, parked and replayed messages.
//!
//! A lease stands for the delivery. If the process dies, the lease runs out and the message comes again.
//!
//! ```text
//! poller, listener, process/store/ ──── "due" ─► leaser ── deliver ─► queue
//!                                                  ▲                    │
//!                                                  └──── leases ◄─ ack, or hand back
//! ```

mod deliver;
mod leaser;
mod leases;
mod listener;
mod poller;
mod window;

pub(crate) use leaser::Leaser;
pub(crate) use listener::listen;
pub(crate) use poller::Poller;
