//! Alerts: the value, the map of a process's active ones, and their logging.

mod active;
mod alert;
mod detail;
mod log;
mod shared;
mod task;

pub(crate) use active::Alerts;
pub use alert::{Alert, AlertKind, Subject};
pub use detail::AlertDetail;
pub use log::LOG_FILTER;
pub(crate) use log::log_alerts;
pub(crate) use shared::{SharedAlerts, stale_verdict};
pub(crate) use task::TaskHealth;
