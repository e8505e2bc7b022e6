//! What to do with stored messages: get a stopped aggregate going, rehearse a repaired handler, replay what is done.
//!
//! This is about handlers with `mode = "stored"`. [`StoredMessages`] needs only the database, and works while inboxes
//! run, also from several places at once.
//!
//! # Stopped aggregates
//!
//! A message that becomes a dead letter stops its aggregate: later messages with its ordering key wait behind it.
//!
//! | act | the head | its dead letter | those that wait |
//! |---|---|---|---|
//! | [`resume`](StoredMessages::resume), or a replay of the dead letter | runs again | is closed | follow it |
//! | [`skip`](StoredMessages::skip) | stays dead | stays open | go on |
//! | [`discard`](crate::dead_letters::DeadLetters::discard) | is deleted | is deleted | go on |
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn example(pool: sqlx::PgPool) -> Result<(), inbox_runtime::OperatorError> {
//! use inbox_runtime::Tables;
//! use inbox_runtime::stored::StoredMessages;
//!
//! let stored = StoredMessages::open(pool, &Tables::default()).await?;
//! for aggregate in stored.stopped(Some("billing"), None).await?.aggregates {
//!     println!("{} wait for {:?}", aggregate.waiting, aggregate.ordering_key);
//!     stored.resume(aggregate.head, "ada").await?;
//! }
//! # Ok(()) }
//! ```
//!
//! # Replay
//!
//! A message that is done stays for the time of [`Retention::stored`](crate::Retention::stored). Until then a repaired
//! handler can run over it again. Count, rehearse, replay:
//!
//! ```no_run
//! # use inbox_runtime::{Inbox, InboxDatabase, OperatorError, stored::StoredMessages};
//! # async fn example<Db: InboxDatabase>(
//! #     inbox: Inbox<Db>, stored: StoredMessages<Db>, deployed_at: std::time::SystemTime,
//! # ) -> Result<(), OperatorError> {
//! use inbox_runtime::stored::{ReplayRequest, Selection};
//!
//! let selection = Selection::new().consumer("billing").message_type("OrderPlaced").since(deployed_at);
//! // 300 messages would be replayed
//! println!("{}", stored.dry_run(&selection).await?);
//! // 297 of 300 would succeed, these 3 would not: ..
//! println!("{}", inbox.dry_run(&selection, |_| {}).await?);
//!
//! let request = ReplayRequest { id: "ticket-4711", by: "ada", why: "the VAT was wrong" };
//! let replayed = stored.replay(&selection, request, |progress| println!("{progress}")).await?;
//! println!("{replayed}");
//! # Ok(()) }
//! ```
//!
//! - **The first effect is not undone.** The handler runs a second time, on purpose: it must overwrite or correct what it
//!   wrote then. One that adds to a balance adds again.
//! - **An [`IdempotencyKey`](crate::IdempotencyKey) is the same as the first time.** A service that still remembers it
//!   does not act again; one that has forgotten it, as many do after a day, does. For a call that is meant to be repeated,
//!   give its step a new name.
//! - The replayed messages of an aggregate run in their order of receipt, one at a time, before those that have not
//!   begun; one that is given up stops it. **A newer message can have run before them**: one that is not selected, was in
//!   work, or came during a long replay. So a handler that overwrites compares a version, or the workers rest meanwhile.
//! - The table `inbox_replays` says who replayed what, when, why, and how many. Nothing removes its rows.
//!
//! # Dry run
//!
//! [`Inbox::dry_run`](crate::Inbox::dry_run) calls the registered handler with each selected message and rolls back;
//! [`dry_run_dead`](crate::Inbox::dry_run_dead) does so with those that were stored and then given up.
//!
//! **Rehearse only a handler whose whole effect is in its transaction.** A mail is sent, a service is called, and what is
//! written through another connection stays.
//!
//! - A failure is whatever would fail a real run: an error, a panic, the time-out, a payload that cannot be decoded, a
//!   swallowed error that ended the transaction, a deferred constraint.
//! - Each message runs alone, as a first attempt, on the data as it is now. It does not see what the one before it did.
//! - The handler takes real locks and uses up numbers of sequences. On SQLite workers wait for it.
//! - The database refuses a COMMIT of the handler's own. Behind a transaction pooler, a handler that has ended the
//!   transaction can still write afterwards, as it can in a real run.

mod progress;
mod replay;
mod stopped;
mod store;

pub use super::dry_run::{DryRunFailure, DryRunReport};
pub use progress::Progress;
pub use replay::{DryRun, Replayed};
pub use stopped::StoppedPage;
pub use store::StoredMessages;

#[doc(no_inline)]
pub use crate::db::{ReplayRecord, ReplayRequest, Selection, StoppedAggregate};
