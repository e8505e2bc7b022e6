//! All SQL: a file for each subject, and a folder for each database.
//!
//! A subject's file has its types, the SQL that all databases share, and a trait for the rest. The file of the same
//! name in a database's folder implements that trait.
//!
//! | file | subject |
//! |---|---|
//! | `migrate`, `schema`, `inspect` | start-up: create the tables, check them, check the settings |
//! | `session` | a worker's connection: begin, roll back, clean up after a handler |
//! | `guard` | any other connection: closed unless its work came to an end |
//! | `claim` | claim messages, and look at the claims that exist |
//! | `commit` | fence and commit a handler's transaction |
//! | `attempts`, `dead_letters` | failures: count, give up |
//! | `stored/` | messages that wait in the database: receipt, parking, order, leases, replays |
//! | `outbox/` | messages to publish: write, take, record, look at |
//! | `steps` | the answers of calls to outside services |
//! | `lock` | what only one transaction may do at a time |
//! | `consumers` | each consumer's retention, id rules and pause |
//! | `retention` | the purge |
//! | `filter`, `audit` | what an operator selects; the log of their changes |
//! | `reports`, `statistics` | what inboxes tell operators; how large the tables are |
//! | `testing` | what the testing kit reads, and its clock |
//! | `dialect`, `driver`, `sql`, `tables`, `time` | how shared SQL is spelled, sent and read |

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
mod database;
mod dead_letter;
mod dead_letters;
mod dialect;
mod driver;
mod filter;
mod guard;
mod inspect;
mod lock;
mod migrate;
#[cfg(feature = "mysql")]
mod mysql;
mod outbox;
#[cfg(feature = "postgres")]
mod postgres;
mod reports;
mod response;
mod retention;
mod schema;
mod session;
mod sql;
#[cfg(feature = "sqlite")]
mod sqlite;
mod statistics;
mod steps;
mod stored;
mod tables;
mod testing;
mod time;
mod worker_session;

pub use audit::AuditEntry;
pub(crate) use audit::AuditRows;
pub(crate) use claim::{AttemptCounts, ExistingClaim, FoundClaim, StoredAs};
pub use claim::{Claim, ClaimKey, ClaimOutcome, Claims};
pub use commit::{CommitOutcome, CommitRequest};
pub(crate) use consumers::{ConsumerRow, ConsumerRows, RecordedRetention};
pub use database::InboxDatabase;
pub use dead_letter::{
    DeadLetter, DeadLetterEntry, DeadLetterReason, ExistingEntry, FailureText, StoredDeadLetter,
    UnknownReason,
};
pub(crate) use dead_letters::DeadLetterRows;
pub use filter::{DeadLetterState, Filter};
pub(crate) use guard::ConnectionGuard;
pub(crate) use inspect::{Finding, InspectOptions, Inspection, Severity};
pub use migrate::MigrationError;
pub(crate) use migrate::migrations;
pub use outbox::{OutboxEntry, OutboxSize, OutboxState};
pub(crate) use outbox::{OutboxMessage, OutboxRows, PublishOutcome, Round, RoundBegin};
pub(crate) use reports::{Report, ReportRows, Timestamped};
pub(crate) use retention::{PurgeBatch, PurgePosition, PurgeTarget, Purged};
pub use session::TransactionOptions;
pub use statistics::Unfinished;
pub(crate) use statistics::{StatisticsRows, TableSize};
pub(crate) use steps::{StepLease, StepRows, StepState};
pub use stored::{BlockedKey, ReplayRecord, ReplayRequest};
pub(crate) use stored::{
    Ended, FinalStatus, FinishedHead, Lease, LeaseTerms, LeasedMessage, NewMessage, Notification,
    RowKey, Scan, StoredContent, StoredCopy, StoredKey, StoredRows, WaitingMessage,
};
pub use stored::{StoredEntry, WaitingEntry};
pub(crate) use testing::TestRows;
pub use worker_session::{Session, SessionConfig};
