//! The things that the stages pass to each other and share. Data, no tasks.

mod attempts;
mod backlog;
mod context;
mod handler;
mod job;
mod outcome;
mod receipt;
mod relay;
mod retention;
mod retry;
mod route;
mod settings;
mod sharing;
mod subscription;
mod wording;

pub(crate) use attempts::{Attempts, FEW_ATTEMPTS, Spent};
pub(crate) use backlog::{Backlog, Flag, LaneBacklog};
pub(crate) use context::{Context, Identity};
pub(crate) use handler::{Registered, handler_of_row, listens_to};
pub(crate) use job::{Job, Status, UNROUTED_LANE, Unrouted};
pub(crate) use outcome::{Finished, Outcome, Retry};
pub(crate) use receipt::{Receipt, Stored};
pub use relay::RelayPolicy;
pub(crate) use retention::{MAX_RETENTION, MIN_RETENTION};
pub use retention::{PurgePolicy, Retention};
pub use retry::RetryPolicy;
pub(crate) use route::Route;
pub(crate) use settings::Settings;
pub(crate) use sharing::{Sharing, SharingLimits};
pub use subscription::Subscription;
pub(crate) use subscription::{IdRule, RoutingEntry, SubscriptionCounter};
pub(crate) use wording::{in_words, list, out_of_range, place};
