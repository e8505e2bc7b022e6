//! Queues a dead letter to be processed again.

use super::change::log;
use super::store::DeadLetters;
use crate::admin::access::{check_name, commit};
use crate::admin::error::{OperatorError, Subject};
use crate::connection::release;
use crate::db::{ClaimKey, DeadLetterEntry, DeadLetterReason, InboxDatabase, Session};

/// The result of a replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Replay {
    /// The message is queued and due; the entry says when and by whom.
    Queued,
    /// The message waits already, for a replay or for its next attempt, or it is in flight: nothing was changed.
    AlreadyQueued,
    /// The message was processed: nothing was changed.
    Duplicate,
}

impl<Db: InboxDatabase> DeadLetters<Db> {
    /// Queues a message in the database, from where a running inbox takes it at once: for the consumer that gave it up,
    /// or, if none did, for whoever takes its type. It has all its attempts again. The entry is closed and notes who
    /// did it (1 to 255 bytes); it is open again when the message fails permanently once more.
    ///
    /// A [stored](crate::stored) message that stops its aggregate runs first, and those that wait follow. One that its
    /// aggregate has passed runs before those that have not begun.
    ///
    /// One without a usable id is identified anew, so a corrected `id` finds it. If it still has none, it gets a new entry.
    ///
    /// Replaying twice is safe: the second answers [`Replay::AlreadyQueued`], and [`Replay::Duplicate`] once the
    /// message was processed. For an entry without a consumer or an id, the inbox finds that out by itself.
    ///
    /// # Errors
    ///
    /// Refused are entries whose claim stays,
    /// so that they need [`replay_anyway`](Self::replay_anyway) ([`OperatorError::NeedsForce`]), and those beside
    /// which another entry is open for the same message id ([`OperatorError::Beside`]).
    pub async fn replay(&self, id: i64, by: &str) -> Result<Replay, OperatorError> {
        self.replay_one(id, by, Force::No).await
    }

    /// Like [`replay`](Self::replay), and first withdraws the claim of (consumer, message id): the handler runs even if
    /// a message with this id was processed.
    ///
    /// It gives up the promise for this message, so look first at what is in the database:
    ///
    /// - `handler_committed`: the handler committed by itself. What it did until then is there, and is done again.
    /// - `collision`: the other message under the id was processed, and this one is processed too. From then on the id
    ///   stands for this one: another copy of the first is a duplicate, with another payload.
    /// - any other: whatever was processed under the id is done again.
    ///
    /// # Errors
    ///
    /// As for [`replay`](Self::replay), without [`OperatorError::NeedsForce`].
    pub async fn replay_anyway(&self, id: i64, by: &str) -> Result<Replay, OperatorError> {
        self.replay_one(id, by, Force::Yes).await
    }

    async fn replay_one(&self, id: i64, by: &str, force: Force) -> Result<Replay, OperatorError> {
        check_name(by)?;
        let mut session = None;
        let replay = self.replay_in(&mut session, id, by, force).await;
        release(session).await;
        replay
    }

    pub(super) async fn replay_in(
        &self,
        session: &mut Option<Session<Db>>,
        id: i64,
        by: &str,
        force: Force,
    ) -> Result<Replay, OperatorError> {
        self.access
            .change_in(session, Subject::DeadLetter(id), |session, _| {
                Box::pin(self.try_replay(session, id, by, force))
            })
            .await
    }

    /// Claims the message first and withdraws the claim at the end: no copy can be in flight meanwhile, and only the claim
    /// decides whether it was processed.
    async fn try_replay(
        &self,
        session: &mut Session<Db>,
        id: i64,
        by: &str,
        force: Force,
    ) -> Result<Replay, OperatorError> {
        let statements = self.access.statements();
        let entry = self.find(session, id).await?;
        refuse(&entry, force)?;
        let key = ClaimKey::of_dead_letter(&entry);
        match key {
            Some(key) if force == Force::No => {
                if !self.claim(session, id, key).await? {
                    log(
                        &entry,
                        by,
                        "a dead letter was not replayed: its message was processed before",
                    );
                    return Ok(Replay::Duplicate);
                }
            }
            Some(key) => {
                self.access.begin(session).await?;
                session.delete_claim(key).await?;
            }
            None => self.access.begin(session).await?,
        }
        if let Some(key) = key {
            if let Some(other) = Db::dead_letter_beside(session.tx(), statements, key, id).await? {
                return Err(OperatorError::Beside { id, other });
            }
            Db::forget_counted(session.tx(), statements, key).await?;
        }
        let locked = Db::lock_dead_letter(session.tx(), statements, id)
            .await?
            .ok_or(OperatorError::Unknown { id })?;
        refuse(&locked, force)?;
        if !session.messages().queue_dead_letter(&locked).await? {
            log(
                &entry,
                by,
                "a dead letter was not replayed: its message waits already, or is in flight",
            );
            return Ok(Replay::AlreadyQueued);
        }
        Db::mark_dead_letter_replayed(session.tx(), statements, id, by).await?;
        match key {
            Some(key) if force == Force::No => session.withdraw_claim(key).await?,
            // A claim may have been made since the first delete.
            Some(key) => drop(session.delete_claim(key).await?),
            None => {}
        }
        commit(session, Subject::DeadLetter(id)).await?;
        log(&entry, by, "a dead letter was queued for replay");
        Ok(Replay::Queued)
    }
}

/// Whether an existing claim is withdrawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Force {
    No,
    Yes,
}

/// Refuses an entry that needs force.
fn refuse(entry: &DeadLetterEntry, force: Force) -> Result<(), OperatorError> {
    let id = entry.id;
    let reason = entry.reason.parse::<DeadLetterReason>().ok();
    match reason {
        // After a replay by force, the claim is there only if that was processed.
        Some(reason) if reason.leaves_claim() && entry.is_open() && force == Force::No => {
            Err(OperatorError::NeedsForce {
                id,
                reason,
                why: if reason == DeadLetterReason::HandlerCommitted {
                    "its handler committed by itself, so that its effect may be there already, whole or in part"
                } else {
                    "another message under its id, with another payload, was processed"
                },
            })
        }
        _ => Ok(()),
    }
}
