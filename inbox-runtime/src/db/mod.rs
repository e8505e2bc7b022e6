//! The storage layer. A folder imports only from those below it.
//!
//! | folder | holds |
//! |---|---|
//! | `postgres/`, `mysql/`, `sqlite/` | what differs between the databases, in a file for each subject |
//! | `admin/` | the lists, searches and actions that only `Admin` uses, behind its feature |
//! | `startup/` | migrations, the checks of tables and settings, and the trial claim |
//! | `worker/` | a worker's [`Session`], through which the stages of a delivery reach the database |
//! | `operations/` | work that spans the tables: the purge, counts and statistics |
//! | `tables/` | the rows of each table, and the SQL that all databases share |
//! | `values/` | what several tables store, such as a message's content or a failure's text |
//! | `driver/` | building, sending and reading SQL |
//!
//! `database.rs` declares what a database must implement, and stands outside that order: its traits name the types of
//! these folders, whose shared code calls the traits.

// Some types are public only for `testing::storage`.
#![cfg_attr(not(feature = "testing"), allow(unreachable_pub))]
// Some items are used by only one database, the test kit or `Admin`.
#![cfg_attr(
    not(all(
        feature = "postgres",
        feature = "mysql",
        feature = "sqlite",
        feature = "admin",
        feature = "testing"
    )),
    allow(dead_code, unused_imports, unused_macros)
)]

#[cfg(feature = "admin")]
mod admin;
mod database;
mod driver;
#[cfg(feature = "mysql")]
mod mysql;
mod operations;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "sqlite")]
mod sqlite;
mod startup;
mod tables;
mod values;
mod worker;

#[cfg(feature = "admin")]
pub(crate) use admin::retire::KeptRows;
#[cfg(feature = "admin")]
pub(crate) use admin::{
    address::{address, read_server_name},
    audit::AuditRows,
    erasure::{messages_with_ids, published_locally, unidentified_rows},
    find::{Search, existing_ids},
    scan::{RowKey, Scan},
    traces::{Traces, Whose},
};
#[cfg(feature = "admin")]
pub use admin::{
    audit::AuditEntry,
    blocked::BlockedKey,
    find::{MessageRecord, RecordKind},
    outbox::OutboxEntry,
    reassign::{ReassignReport, Reassignment},
    rerun::{RerunRecord, RerunRequest},
    scan::ProcessedEntry,
    waiting::{WaitingDetails, WaitingEntry},
};
pub use database::InboxDatabase;
pub use driver::begin::Begin;
pub(crate) use driver::begin::{IDLE_MARGIN, MAX_LOCK_WAIT};
pub(crate) use driver::checkout::Checkout;
pub(crate) use driver::query::{Uncached, is_locked_out, without_statement_cache};
pub use operations::counts::Unfinished;
pub(crate) use operations::counts::{RowCounts, StoredBacklog, Tally};
pub(crate) use operations::retention::{
    Bookmark, Bookmarks, Expiry, PurgeBatch, PurgePosition, Purged, oldest_rows, read_expiries,
};
pub(crate) use operations::statistics::{StatisticsRows, TableSize};
#[cfg(feature = "testing")]
pub(crate) use operations::testing::{Due, TestRows};
pub(crate) use startup::inspect::{Finding, InspectOptions, Inspection, Severity};
pub use startup::migrate::MigrationError;
pub(crate) use startup::migrate::migrations;
pub(crate) use startup::trial::trial_claim;
pub(crate) use tables::builds::{BuildRecords, BuildRows};
pub(crate) use tables::claim::{AttemptCounts, ExistingClaim, FoundClaim, Head, StoredAs, Won};
pub use tables::claim::{Claim, ClaimKey, ClaimMark, ClaimOutcome, Claims, HistoryLookup};
pub(crate) use tables::consumers::{ConsumerRow, ConsumerRows, RecordedRetention};
pub(crate) use tables::dead_letters::DeadLetterRows;
pub(crate) use tables::erase::Erasable;
pub use tables::filter::{DeadLetterState, Filter};
pub(crate) use tables::holds::{CatchUp, Holds};
pub(crate) use tables::limits::{Bucket, LimitRows, LockedLimit, QueuedMessage};
pub use tables::limits::{RateLimitHold, RateLimitWait};
pub(crate) use tables::marks::{LogMark, MarkRows, Marks, Offset};
#[cfg(feature = "cron")]
pub(crate) use tables::marks::{ScheduleMark, SkippedTicks};
pub(crate) use tables::namespace::{create_namespace, read_namespace};
pub(crate) use tables::outbox::{
    DueFilter, OutboxKind, OutboxMessage, OutboxPoll, OutboxPosition, OutboxRows, PublishOutcome,
    ResendPosition, Round,
};
pub use tables::outbox::{OutboxSize, OutboxState, ResendReport};
pub use tables::partitions::Partition;
pub(crate) use tables::partitions::{Coverage, period_start};
pub(crate) use tables::position::{FullPolls, Position};
pub(crate) use tables::probe::Probe;
pub(crate) use tables::relay::{RelayRow, RelayRows};
pub(crate) use tables::reports::{Report, ReportRows, Timestamped};
pub(crate) use tables::standbys::{RecordedStandbys, Standbys};
pub(crate) use tables::steps::{StepGroup, StepKey, StepLease, StepState, StepWrite};
pub(crate) use tables::stored::{
    Delay, FinishedHead, Lease, LeaseTerms, LeasedMessage, LeasedRow, NewMessage, Nonce,
    Notification, ParkedRetry, REAPER_BATCH_SIZE, RowKind, StoreOutcome, StoredKey, StoredRows,
    Subscriptions, WaitingMessage,
};
#[cfg(all(feature = "cron", feature = "admin"))]
pub(crate) use tables::ticks::schedules_in;
pub(crate) use values::age::{Age, MAX_DELIBERATE_WAIT};
pub use values::blocking_session::BlockingSession;
pub(crate) use values::build::{
    BuildRecord, QueueName, RecordedFormat, RecordedPlace, RecordedSubscription,
};
pub use values::content::Content;
pub(crate) use values::content::{Difference, Received};
pub(crate) use values::dead_letter::INVENTORY;
pub use values::dead_letter::{
    DeadLetter, DeadLetterCause, DeadLetterDetails, DeadLetterEntry, DeadLetterReason,
    ExistingEntry, UnknownReason,
};
pub use values::failure_text::FailureText;
pub(crate) use values::owner::Owner;
pub(crate) use values::periods::Periods;
pub(crate) use values::permits::{Grant, PermitRequest, SHORT_WAIT, Standing, TURNS_AHEAD};
pub use values::row_id::{DeadLetterId, OutboxId, WaitingId};
pub(crate) use values::status::MessageStatus;
pub(crate) use values::tenant::UNKNOWN_TENANT;
pub(crate) use values::unidentified::Recipients;
#[cfg(feature = "admin")]
pub use values::waiting_state::WaitingState;
pub use worker::commit::{CommitOutcome, CommitRequest};
pub use worker::config::SessionConfig;
pub(crate) use worker::durability::{Replication, Server};
pub use worker::session::Session;
pub(crate) use worker::session::is_rejected;
