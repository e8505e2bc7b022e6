//! What to do with a dead letter.
//!
//! A message that failed permanently is kept as a dead letter, with its bytes and the reason, and the broker forgets it.
//! It waits there until a person decides. [`DeadLetters`] is how a program does what that person decided, also while
//! the inbox runs, and from several places at once:
//!
//! - **Look**: [`list`](DeadLetters::list) and [`count`](DeadLetters::count) by consumer, source, reason, type and
//!   message id; [`show`](DeadLetters::show) for the whole message.
//! - **Replay**, when the cause is repaired: [`replay`](DeadLetters::replay) queues the message in the database, from
//!   where a running inbox takes it through the ordinary path, with all its attempts. If it fails permanently again, its
//!   entry is open again.
//! - **Discard** what nobody needs: [`discard`](DeadLetters::discard).
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn example(pool: sqlx::PgPool) -> Result<(), inbox_runtime::OperatorError> {
//! use inbox_runtime::Tables;
//! use inbox_runtime::dead_letters::{DeadLetterQuery, DeadLetterReason, DeadLetters, Replay};
//!
//! let dead_letters = DeadLetters::open(pool, &Tables::default()).await?;
//! let exhausted = DeadLetterQuery::new()
//!     .consumer("billing")
//!     .reason(DeadLetterReason::AttemptsExhausted);
//! for entry in dead_letters.list(&exhausted).await?.entries {
//!     println!("{} {:?}: {}", entry.id, entry.message_id, entry.failure);
//! }
//!
//! // The handler is repaired: first one of them, then the rest.
//! match dead_letters.replay(7, "ada").await? {
//!     Replay::Queued => println!("it will be processed"),
//!     Replay::AlreadyQueued => println!("it waits already, or is in flight"),
//!     Replay::Duplicate => println!("it was processed before: nothing is done"),
//!     _ => {}
//! }
//! dead_letters
//!     .replay_all(&exhausted, "ada", |page| println!("{} queued", page.totals.queued))
//!     .await?;
//! # Ok(()) }
//! ```
//!
//! # What each reason asks for
//!
//! | reason | what it means | what helps |
//! |---|---|---|
//! | `attempts_exhausted`, `rejected`, `undecodable` | the handler could not | repair it, then replay |
//! | `unknown_type` | no handler takes the type | register one, then replay: whoever takes the type gets it |
//! | `blocked` | another message under its id is an open dead letter | decide which of both is right, discard the other, replay |
//! | `invalid_id` | it cannot be told from other messages, so each delivery has an entry of its own | correct the handler's `id`, then replay; or send it again with an id, then discard |
//! | `handler_committed` | the handler committed by itself, its effect may be half done | look at the data; replay by force, or discard |
//! | `collision` | another message under its id was processed | repair the producer; replay by force, or discard |

mod change;
mod discard;
mod read;
mod replay;
mod replay_all;
mod store;

pub use discard::Discarded;
pub use read::DeadLetterPage;
pub use replay::Replay;
pub use replay_all::{ReplayTotals, ReplayedPage};
pub use store::DeadLetters;

#[doc(no_inline)]
pub use crate::db::{
    DeadLetterEntry, DeadLetterOrder, DeadLetterQuery, DeadLetterReason, DeadLetterState,
    StoredDeadLetter, UnknownReason,
};
#[doc(no_inline)]
pub use inbox_core::InvalidDocument;
