//! The storage layer, with a file for each subject and a folder for each database.
//!
//! `database.rs` declares what a database must implement. A subject's file has its types and the SQL that all databases
//! share, and the file of the same name in a database's folder has the rest.
//!
//! | file | subject |
//! |---|---|
//! | `migrate`, `schema`, `inspect`, `trial` | startup: creating the tables, and checking tables and settings |
//! | `session` | the options of a transaction; in each database's folder, checkout, beginning, rolling back and release |
//! | `guard` | any other connection, which is closed if its work is canceled |
//! | `claim` | inserting and reading claims |
//! | `rerun` | locking and marking the claim of a processed message that runs again |
//! | `commit` | fencing and committing a handler's transaction |
//! | `durability` | making found rows durable, and reading the positions of standbys |
//! | `standbys` | the standbys that a commit must reach |
//! | `attempts`, `dead_letters` | counting failures and dead-lettering messages |
//! | `discarded` | the records that discarded dead letters leave |
//! | `stored/` | messages in the database: storing, parking, ordering, leasing, replaying |
//! | `outbox/` | reading outgoing messages and recording their outcomes |
//! | `position` | where scans for due rows resume |
//! | `steps` | the results of external calls |
//! | `lock` | named locks |
//! | `consumers` | each consumer's retention, id rules, standbys and pause |
//! | `relay`, `owner` | the outbox's record, and whose a record is |
//! | `namespace` | the installation's namespace |
//! | `retention` | the purge and its watermark |
//! | `partitions`, `periods` | listing, creating and dropping partitions of claims |
//! | `filter`, `audit` | the operator's filters and the audit log |
//! | `find`, `erase` | finding a message in all tables, and erasing its content |
//! | `reports`, `statistics` | monitoring reports and table statistics |
//! | `testing` | the test kit's queries and simulated time |
//! | `dialect`, `driver`, `sql`, `tables`, `tenant`, `time` | building, sending and reading shared SQL |

// Some types are public only for `testing::storage`.
#![cfg_attr(not(feature = "testing"), allow(unreachable_pub))]
// Some items are used by only one database, the test kit or the CLI. `cli` enables all databases.
#![cfg_attr(
    not(all(feature = "cli", feature = "testing")),
    allow(dead_code, unused_imports, unused_macros)
)]

mod attempts;
mod audit;
mod claim;
mod commit;
mod consumers;
mod content;
mod database;
mod dead_letter;
mod dead_letters;
mod dialect;
mod discarded;
mod driver;
mod durability;
mod erase;
mod filter;
mod find;
mod guard;
mod inspect;
mod lock;
mod migrate;
#[cfg(feature = "mysql")]
mod mysql;
mod namespace;
mod outbox;
mod owner;
mod partitions;
mod periods;
mod position;
#[cfg(feature = "postgres")]
mod postgres;
mod relay;
mod reports;
mod rerun;
mod response;
mod retention;
mod schema;
mod session;
mod sql;
#[cfg(feature = "sqlite")]
mod sqlite;
mod standbys;
mod statistics;
mod steps;
mod stored;
mod tables;
mod tenant;
mod testing;
mod time;
mod trial;
mod worker_session;

pub use audit::AuditEntry;
pub(crate) use audit::AuditRows;
pub(crate) use claim::{AttemptCounts, ExistingClaim, FoundClaim, StoredAs};
pub use claim::{Claim, ClaimKey, ClaimMark, ClaimOutcome, Claims, HistoryLookup};
pub use commit::{CommitOutcome, CommitRequest};
pub(crate) use consumers::{ConsumerRow, ConsumerRows, RecordedRetention};
pub use content::Content;
pub(crate) use content::Received;
pub use database::InboxDatabase;
pub use dead_letter::{
    DeadLetter, DeadLetterCause, DeadLetterEntry, DeadLetterReason, ExistingEntry, FailureText,
    StoredDeadLetter, UnknownReason,
};
pub(crate) use dead_letters::DeadLetterRows;
pub(crate) use durability::{Replication, Server};
pub(crate) use erase::Erasable;
pub use filter::{DeadLetterState, Filter};
pub use find::{MessageRecord, RecordKind};
pub(crate) use find::{Search, existing_ids};
pub(crate) use guard::ConnectionGuard;
pub(crate) use inspect::{Finding, InspectOptions, Inspection, Severity};
pub use migrate::MigrationError;
pub(crate) use migrate::migrations;
pub(crate) use namespace::{create_namespace, read_namespace};
pub use outbox::{OutboxEntry, OutboxSize, OutboxState};
pub(crate) use outbox::{
    OutboxMessage, OutboxPosition, OutboxRows, OutboxStatus, PublishOutcome, Round,
};
pub(crate) use owner::Owner;
pub use partitions::Partition;
pub(crate) use partitions::{Coverage, period_start};
pub(crate) use periods::Periods;
pub(crate) use position::{FullPolls, Position};
pub(crate) use relay::{RelayRow, RelayRows};
pub(crate) use reports::{Report, ReportRows, Timestamped};
pub(crate) use retention::{Expiry, PurgeBatch, PurgePosition, Purged, read_expiries};
pub use session::Begin;
pub(crate) use session::IDLE_MARGIN;
pub(crate) use standbys::{RecordedStandbys, Standbys};
pub use statistics::Unfinished;
pub(crate) use statistics::{StatisticsRows, TableSize};
pub(crate) use steps::{StepLease, StepRows, StepState};
pub use stored::{BlockedKey, Reassignment, ReplayRecord, ReplayRequest};
pub(crate) use stored::{
    FinalStatus, FinishedHead, Lease, LeaseTerms, LeasedMessage, NewMessage, Notification,
    Recipients, RowKey, Scan, StoreOutcome, StoredCopy, StoredKey, StoredRows, Subscriptions,
    Unidentified, WaitingMessage,
};
pub use stored::{StoredEntry, StoredMessage, WaitingEntry, WaitingState};
pub(crate) use tenant::UNKNOWN_TENANT;
pub(crate) use testing::TestRows;
pub(crate) use trial::trial_claim;
pub use worker_session::{Session, SessionConfig};
