//! The handle for dead letters, and the result of a replay.

use std::fmt;

use super::cases::ReplayCase;
use crate::admin::{Admin, ReadOnly, Role};
use crate::db::InboxDatabase;

/// A handle for listing, replaying and discarding dead letters. Created by [`Admin::dead_letters`].
///
/// A message that fails permanently is saved as a dead letter, with its original bytes and the reason. It stays until
/// an operator replays or discards it.
///
/// | reason | meaning | remedy |
/// |---|---|---|
/// | `attempts_exhausted`, `rejected`, `undecodable` | The handler failed. | Fix it, then replay. |
/// | `invalid_tenant` | The message has no valid tenant. | Fix `.tenant(..)` and replay, or resend and discard. |
/// | `unknown_type` | No handler subscribes to the type. | Register one, then replay. |
/// | `blocked` | Another dead letter has the same id. | The same as for a `collision`. |
/// | `invalid_id` | The message has no valid id. | Fix the handler's `id` and replay, or resend and discard. |
/// | `handler_committed` | The handler ran `COMMIT`. | Check for partial writes, then force a replay or discard. |
/// | `escaped_writes` | The handler wrote after its transaction had ended. | The same. |
/// | `collision` | Another message has this id. | [It depends on why](crate::guide::sources#two-messages-with-the-same-id). |
/// | `no_ordering_key` | `order_by` finds no key. | Fix it, then force a replay, which is unordered. |
/// | `canceled` | An operator dead-lettered a waiting message. | Replay or discard. |
///
/// Copies of a message without a valid id cannot be recognized, so each delivery gets its own dead letter.
///
/// Methods that take a [`Filter`](crate::admin::Filter) support the conditions `consumer`, `tenant`, `source`,
/// `reason`, `cause`, `message_type`, `message_ids`, `state`, `since`, `until` and `as_of`.
///
/// # Cancel safety
///
/// You can drop the future of any method. Each transaction commits or rolls back completely, as described for
/// [`Admin`].
///
/// # Examples
///
/// ```no_run
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// let letter = admin.dead_letters().get(7).await?;
/// println!("{}: {}", letter.entry.reason, letter.entry.failure);
///
/// // After fixing the cause:
/// admin.as_operator("ada").dead_letters().replay(7).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct DeadLetters<Db: InboxDatabase, R: Role = ReadOnly> {
    pub(super) admin: Admin<Db, R>,
}

/// The result of replaying a dead letter.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError, ReplayOutcome};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// if admin.as_operator("ada").dead_letters().replay(7).await? == ReplayOutcome::Duplicate {
///     println!("the message was already processed");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReplayOutcome {
    /// The message was queued, and a running inbox will pick it up.
    Queued,
    /// The message or an equal copy is waiting or in flight. Nothing was changed.
    ///
    /// If the dead letter is still open, it can keep that copy from running. Replay it again once the copy is due.
    AlreadyQueued,
    /// The message was already processed. Nothing was changed.
    Duplicate,
}

/// What a replay of a dead letter would do now. Returned by [`DeadLetters::check_replay`].
///
/// # Examples
///
/// ```
/// # fn example(check: inbox_runtime::admin::ReplayCheck) {
/// println!("{}", check.obstacle.as_deref().unwrap_or("ready for a replay"));
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayCheck {
    /// Why [`replay`](DeadLetters::replay) would not queue the message, and what to do instead. `None` if it would.
    pub obstacle: Option<String>,
    /// If another message has the id: each situation that can have caused that, of which only the user knows the true one.
    ///
    /// Show them in this order, because an earlier case is the safer one if two seem true. The list is empty for other
    /// dead letters.
    pub cases: Vec<ReplayCase>,
    /// Whether to offer [`force_replay`](DeadLetters::force_replay). It is not offered if it would do no more than a
    /// normal replay, only repeat a processed message, or share the steps of another one that has run.
    pub can_force: bool,
    /// What [`force_replay`](DeadLetters::force_replay) can do wrong with this dead letter, in full sentences.
    pub force_risk: &'static str,
    /// Whether the message has a claim, which means that it was processed. `false` does not prove the opposite for a
    /// replayed dead letter, whose claim expires with the retention. `None` if the message has no id of its own.
    pub is_processed: Option<bool>,
}

impl fmt::Display for ReplayOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Queued => "queued for replay",
            Self::AlreadyQueued => {
                "a copy is waiting, nothing changed; if the dead letter is still open, replay it once that copy is due"
            }
            Self::Duplicate => "already processed, nothing changed",
        })
    }
}
