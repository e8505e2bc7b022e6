//! Background work on the tables: migrations, the startup inspection, the purge, and monitoring reports.

mod broker_name;
mod consumers;
pub(crate) mod estimate;
pub(crate) mod fleet;
pub(crate) mod history;
mod inspect;
mod migrate;
mod namespace;
pub(crate) mod nodes;
pub(crate) mod partitions;
pub(crate) mod purge;
mod relay;
pub(crate) mod reporter;
pub(crate) mod reports;
mod snapshot;
mod usage;

pub(crate) use broker_name::{BrokerName, is_same_queue};
pub(crate) use consumers::{ConsumerRecords, NotRegistered};
pub(crate) use inspect::inspect;
#[cfg(not(test))]
pub(crate) use migrate::migrate_boxed;
pub use migrate::{migrate, migrate_tables, migration_sql};
pub(crate) use namespace::recorded_namespace;
pub(crate) use purge::Purge;
pub(crate) use relay::{check_broker, record_broker};
pub(crate) use reporter::Reporter;
