//! Metric definitions and instruments. Without the `metrics` feature, they compile to nothing.

mod catalog;
#[cfg(feature = "metrics")]
mod facade;
mod meters;
#[cfg(not(feature = "metrics"))]
mod off;

#[cfg(feature = "metrics")]
use facade as instruments;
pub(crate) use instruments::Counter;
#[cfg(feature = "webhooks")]
pub(super) use meters::count_rejected;
pub(crate) use meters::{
    BacklogStats, HAS_METRICS, Meters, SourceMeters, record_consumer, record_counts, record_health,
    record_table_stats, sent_messages,
};
#[cfg(not(feature = "metrics"))]
use off as instruments;
