//! Inspects and repairs an inbox through its database: dead letters, waiting and processed messages, and the outbox.
//!
//! [`Admin`] is the entry point. The CLI and the dashboard are built on its public methods, so your own tools can do
//! everything that they do. Lists and bulk actions take a [`Filter`]. To make changes, first name the operator with
//! [`Admin::as_operator`].
//!
//! The status and the entries of lists implement `Serialize`, which produces the CLI's JSON output. Times are in
//! RFC 3339, durations are in seconds, and payloads and headers are left out.

mod activity;
mod alerts;
mod audit;
mod behind;
mod consumers;
mod counts;
mod dead_letters;
mod erase;
mod error;
mod find;
mod gaps;
mod handle;
mod handlers;
mod history;
mod installation;
mod leftovers;
mod locked;
mod lost_partitions;
mod messages;
mod outbox;
mod overdue;
mod partitions;
mod pool;
mod positions;
#[cfg(not(test))]
pub(crate) mod precompiled;
mod purge;
mod rate_limits;
mod results;
mod retire;
mod role;
#[cfg(feature = "cron")]
mod schedules;
mod scopes;
mod status;
mod transaction;
mod unfinished;
mod validate;

pub use activity::{ConsumerState, ConsumerStatus, SourceStatus};
pub use consumers::ConsumerRecord;
pub use dead_letters::{DeadLetters, ReplayCase, ReplayCheck, ReplayOutcome};
pub use error::AdminError;
pub use handle::{Admin, CheckReport};
pub use handlers::HandlerStatus;
pub use history::{History, HistoryPoint, Period};
pub use messages::{Messages, RerunReport, Unreachable};
pub use outbox::Outbox;
pub use purge::Expired;
pub use rate_limits::RateLimitStatus;
pub use results::{BulkReport, Page, Progress, TableStats};
pub use retire::Retirement;
pub use role::{CanChange, Operator, ReadOnly, Role};
#[cfg(feature = "cron")]
pub use schedules::Schedule;
pub use status::{ProcessState, ProcessStatus, Status};

#[doc(inline)]
pub use crate::db::{
    AuditEntry, BlockedKey, BlockingSession, DeadLetterCause, DeadLetterDetails, DeadLetterEntry,
    DeadLetterId, DeadLetterReason, DeadLetterState, Filter, MessageRecord, OutboxEntry, OutboxId,
    OutboxSize, OutboxState, Partition, ProcessedEntry, RateLimitHold, RateLimitWait,
    ReassignReport, Reassignment, RecordKind, RerunRecord, RerunRequest, ResendReport, Unfinished,
    UnknownReason, WaitingDetails, WaitingEntry, WaitingId, WaitingState,
};
pub use crate::observe::{IgnoredMessages, LastError, RejectedRequests};
pub use crate::reports::documents::MessageCounts;
pub use crate::settings::Subscription;
#[doc(inline)]
pub use inbox_core::__internal::InvalidDocument;
