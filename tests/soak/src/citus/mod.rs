//! The runs on a Citus cluster.

pub(crate) mod costs;
pub(crate) mod handlers;
pub(crate) mod kills;

mod faults;
mod node;
