//! Looks after the tables: migrations, the startup inspection, the purge, partitions, and the nodes of a cluster.

mod hooks;
mod inspect;
mod migrate;
pub(crate) mod nodes;
pub(crate) mod partitions;
pub(crate) mod purge;
pub(crate) mod sweep;
pub(crate) mod turn;

pub(crate) use hooks::has_hooks;
pub(crate) use inspect::inspect;
#[cfg(not(test))]
pub(crate) use migrate::migrate_boxed;
pub use migrate::{migrate, migrate_tables, migration_sql};
pub(crate) use purge::Purge;
