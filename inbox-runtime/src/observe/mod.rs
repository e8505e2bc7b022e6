//! Counts, health, alerts, metrics, traces, clock checks and fail points. The stages call them, never the reverse.

mod activity;
mod ages;
mod alerts;
mod backlog;
mod clock;
mod counts;
mod event;
mod fail_point;
mod failing;
mod health;
mod histogram;
mod ignored;
mod metrics;
mod monitor;
mod rejected;
mod relay;
mod trace;

pub use activity::LastError;
pub(crate) use activity::{Activity, Workers};
pub(crate) use ages::{AgeReport, Ages, OverdueDelivery, Setback, Tracked};
pub use alerts::{Alert, AlertDetail, AlertKind, LOG_FILTER, Subject};
pub(crate) use alerts::{Alerts, TaskHealth, log_alerts, stale_verdict};
pub(crate) use backlog::BacklogTracker;
pub(crate) use clock::Clock;
pub(crate) use counts::Counters;
pub use counts::Counts;
pub(crate) use event::Event;
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub))]
pub use fail_point::FailPoint;
pub(crate) use fail_point::FailPointHook;
pub(crate) use health::ConditionTracker;
pub use health::{Condition, Health};
pub(crate) use histogram::Histogram;
pub use ignored::IgnoredMessages;
pub(crate) use metrics::{
    BacklogStats, HAS_METRICS, SourceMeters, record_counts, record_table_stats,
};
pub use monitor::Monitor;
pub(crate) use monitor::SourceTracker;
pub use rejected::RejectedRequests;
pub(crate) use rejected::Rejections;
pub use relay::RelayStatus;
pub(crate) use relay::{RelayTracker, outbox_problems};
pub use trace::Propagator;
pub(crate) use trace::{Traces, record_error};
