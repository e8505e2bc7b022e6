//! The settings and their defaults. The builder's methods document them.

mod breaker;
mod broker_name;
mod durability;
mod format;
mod rate;
mod relay;
mod retention;
mod retry;
mod source;
mod subscription;

use std::time::Duration;

pub use self::breaker::CircuitBreaker;
pub(crate) use self::broker_name::{BrokerName, is_same_queue, share_a_broker, split_queue};
pub use self::durability::Durability;
pub(crate) use self::format::Format;
pub use self::rate::Rate;
pub use self::relay::RelayPolicy;
pub(crate) use self::retention::{MAX_RETENTION, MIN_RETENTION};
pub use self::retention::{Partitions, PurgePolicy, Retention};
pub use self::retry::RetryPolicy;
pub(crate) use self::source::{DIRECT, scope_call};
pub use self::source::{IntoSourceConfig, SourceConfig};
pub use self::subscription::Subscription;
pub(crate) use self::subscription::{IdRule, RoutingEntry, SubscriptionCounter};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) claim_timeout: Duration,
    pub(crate) commit_timeout: Duration,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) lease: Duration,
    pub(crate) listen_notify: bool,
    pub(crate) poll_interval: Duration,
    pub(crate) report_interval: Option<Duration>,
    pub(crate) behind_threshold: Duration,
    pub(crate) retention: Retention,
    pub(crate) retry: RetryPolicy,
    pub(crate) relay: RelayPolicy,
    pub(crate) breaker: Option<CircuitBreaker>,
    pub(crate) behind_pooler: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            claim_timeout: Duration::from_secs(5),
            commit_timeout: Duration::from_secs(30),
            shutdown_timeout: Duration::from_secs(25),
            lease: Duration::from_secs(30),
            listen_notify: false,
            poll_interval: Duration::from_secs(1),
            report_interval: Some(Duration::from_secs(5)),
            behind_threshold: Duration::from_mins(5),
            retention: Retention::default(),
            retry: RetryPolicy::default(),
            relay: RelayPolicy::default(),
            breaker: None,
            behind_pooler: false,
        }
    }
}
