//! Stop or observe the delivery path at each of its numbered steps; prove a broker adapter.
//!
//! A test that wants to know what a crash leaves behind gives the builder a hook that ends the process at one
//! step; a test of the order of events records them ([`recorded`]); one that waits for something has [`Patience`]. Whoever
//! writes an adapter for a broker proves it with [`conformance`].

#[cfg(feature = "conformance")]
#[cfg_attr(docsrs, doc(cfg(feature = "conformance")))]
pub mod conformance;
mod patience;
pub mod recorded;

pub use patience::Patience;

pub use crate::observe::Step;
