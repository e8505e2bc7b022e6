//! Test your handlers on your own database: [`TestInbox`], and the [chapter of the guide](crate::guide::testing).
//!
//! The rest is for tests of your own design. A hook can stop or observe the path at each [`Step`]; [`recorded`] notes
//! the order of events; [`Patience`] waits. Whoever writes an adapter for a broker proves it with [`conformance`].

#[cfg(feature = "conformance")]
#[cfg_attr(docsrs, doc(cfg(feature = "conformance")))]
pub mod conformance;
mod kit;
mod patience;
pub mod recorded;

pub use kit::{Checks, Outcome, Published, TestInbox, message};
pub use patience::Patience;

pub use crate::observe::Step;

/// The storage layer, for this repository's own tests and benchmark. Not covered by semantic versioning.
#[doc(hidden)]
pub mod storage {
    pub use crate::db::{
        Claim, ClaimKey, Claimed, Claims, CommitOutcome, DeadLetter, Done, ExistingEntry,
        FailureText, Layout, Requisites, Session, TransactionOptions,
    };
}
