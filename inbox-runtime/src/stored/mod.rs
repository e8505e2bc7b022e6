//! Messages that wait in the database: stored, parked and replayed ones.
//!
//! In stored mode, `store.rs` inserts each delivery and acks it after the commit. The database then acts as another
//! source, whose deliveries are leases. If the process dies, the lease expires and the message is delivered again.
//!
//! ```text
//! poller, listener, store ──── "due" ─► leaser ── deliver ─► dispatch
//!                                         ▲                     │
//!                                         └─ origin/leases.rs ◄─┘ end
//! ```

mod arrivals;
mod deliver;
mod keep;
mod leaser;
mod listener;
mod poller;
mod store;

pub(crate) use leaser::Leaser;
pub(crate) use listener::listen;
pub(crate) use poller::Poller;
pub(crate) use store::run_store;
