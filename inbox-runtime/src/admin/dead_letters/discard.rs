//! Deletes a dead letter.

use super::change::log;
use super::store::DeadLetters;
use crate::admin::access::{check_name, commit};
use crate::admin::error::{OperatorError, Subject};
use crate::db::{ClaimKey, DeadLetterEntry, InboxDatabase, Session};

/// What was discarded.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discarded {
    /// The entry as it was.
    pub entry: DeadLetterEntry,
    /// Whether counted failures of its message were forgotten with it.
    pub forgot_failures: bool,
}

impl<Db: InboxDatabase> DeadLetters<Db> {
    /// Deletes an entry, its message and the message's counted failures. `by` says who did it, for the log (1 to 255
    /// bytes). A message that was discarded and comes again is a new message, unless its claim stays (`handler_committed`,
    /// `collision`): then it is a duplicate. A replay that was queued before goes on, and so does an aggregate that the
    /// message has [stopped](crate::stored).
    ///
    /// # Errors
    ///
    /// [`OperatorError::Unknown`], or a database error.
    pub async fn discard(&self, id: i64, by: &str) -> Result<Discarded, OperatorError> {
        check_name(by)?;
        let discarded = self
            .access
            .change(Subject::DeadLetter(id), |session, _| {
                Box::pin(self.try_discard(session, id))
            })
            .await?;
        log(&discarded.entry, by, "a dead letter was discarded");
        Ok(discarded)
    }

    async fn try_discard(
        &self,
        session: &mut Session<Db>,
        id: i64,
    ) -> Result<Discarded, OperatorError> {
        let statements = self.access.statements();
        let entry = self.find(session, id).await?;
        // After a replay, the counted failures belong to the replayed message.
        let key = ClaimKey::of_dead_letter(&entry).filter(|_| entry.is_open());
        // The claim keeps others from parking or dead-lettering under this id meanwhile.
        let is_claimed = match key {
            Some(key) => self.claim(session, id, key).await?,
            None => false,
        };
        if !is_claimed {
            self.access.begin(session).await?;
        }
        let mut forgot_failures = false;
        // Another open entry under this id still needs them to block its message.
        if let Some(key) = key
            && Db::dead_letter_beside(session.tx(), statements, key, id)
                .await?
                .is_none()
        {
            forgot_failures = Db::forget_counted(session.tx(), statements, key).await?;
        }
        // A failed replay may have reopened the entry since it was read: then it is the only copy of the message.
        let now = Db::lock_dead_letter(session.tx(), statements, id)
            .await?
            .ok_or(OperatorError::Unknown { id })?;
        if now.is_open() != entry.is_open() {
            return Err(OperatorError::Changed { id });
        }
        if !Db::remove_dead_letter(session.tx(), statements, id).await? {
            return Err(OperatorError::Unknown { id });
        }
        if let Some(key) = key {
            session.messages().remove_dead(key).await?;
        }
        if let Some(key) = key.filter(|_| is_claimed) {
            session.withdraw_claim(key).await?;
        }
        commit(session, Subject::DeadLetter(id)).await?;
        Ok(Discarded {
            entry,
            forgot_failures,
        })
    }
}
