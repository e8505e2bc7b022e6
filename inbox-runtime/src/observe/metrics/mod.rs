//! Metric definitions and instruments. Without the `metrics` feature, they compile to nothing.

mod catalog;
#[cfg_attr(feature = "metrics", path = "facade.rs")]
#[cfg_attr(not(feature = "metrics"), path = "off.rs")]
mod instruments;
mod meters;

pub(crate) use instruments::Counter;
pub(crate) use meters::{
    BacklogStats, HAS_METRICS, Meters, SourceMeters, record_consumer, record_health,
    record_table_stats, sent_messages,
};
