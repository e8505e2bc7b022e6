//! Messages that wait in the database: stored on receipt, parked for their next attempt, or to be replayed.
//!
//! ```text
//!  receipt ─► waiting ── order ─► pending ── lease ─► processing ─► done, dead or stopped
//!     │                            ▲   ▲                  │
//!     └─ no ordering key; park ────┘   └─ release, reap ──┘
//! ```

pub(super) mod lease;
pub(super) mod notify;
pub(super) mod order;
mod park;
mod poll;
mod receipt;
mod rows;

pub use lease::{Ending, Lease, LeaseTerms, LeasedMessage};
pub use order::{Aggregate, Turn};
pub use park::WaitingMessage;
pub(super) use park::insert;
pub use poll::Poll;
pub use receipt::{Known, Received};
pub use rows::StoredRows;
