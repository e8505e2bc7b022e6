//! Counts, health, metrics, traces, clock checks and fail points. The stages call this module, never the reverse.

mod alerts;
mod clock;
mod counts;
mod event;
mod fail_point;
mod health;
mod metrics;
mod monitor;
mod relay;
mod throttle;
mod trace;

pub use alerts::LOG_FILTER;
pub(crate) use alerts::{ALERT_AFTER, log_alerts};
pub(crate) use clock::Clock;
pub(crate) use counts::Counters;
pub use counts::Counts;
pub(crate) use event::Event;
#[cfg_attr(not(feature = "testing"), expect(unreachable_pub))]
pub use fail_point::FailPoint;
pub(crate) use fail_point::FailPointHook;
pub(crate) use health::ConditionTracker;
pub use health::{Condition, Health};
pub(crate) use metrics::{SourceMeters, record_table_stats};
pub use monitor::Monitor;
pub(crate) use monitor::SourceTracker;
pub use relay::RelayStatus;
pub(crate) use relay::RelayTracker;
pub use trace::Propagator;
pub(crate) use trace::{Traces, record_error};
