//! What replay and discard share: finding an entry, and claiming its message.

use inbox_core::Envelope;

use super::store::DeadLetters;
use crate::admin::access::{CLAIM_TIMEOUT, limited};
use crate::admin::error::{OperatorError, Subject};
use crate::connection::STATEMENT_LIMIT;
use crate::db::{
    Claim, ClaimKey, Claimed, Claims, DeadLetterEntry, Existing, InboxDatabase, Session,
};

impl<Db: InboxDatabase> DeadLetters<Db> {
    /// An entry as it is now, before a transaction is begun to change it.
    pub(super) async fn find(
        &self,
        session: &mut Session<Db>,
        id: i64,
    ) -> Result<DeadLetterEntry, OperatorError> {
        if Db::is_behind_pooler(self.access.statements()) {
            self.access.begin(session).await?;
        }
        let entry = Db::find_dead_letter(session.tx(), self.access.statements(), id).await?;
        if Db::is_behind_pooler(self.access.statements()) {
            limited(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await?;
        }
        entry.ok_or(OperatorError::Unknown { id })
    }

    /// Begins a transaction with the claim of an entry's message. `false`: it was processed, and nothing is open.
    pub(super) async fn claim(
        &self,
        session: &mut Session<Db>,
        id: i64,
        key: ClaimKey<'_>,
    ) -> Result<bool, OperatorError> {
        // The claim is never committed, so its content does not matter.
        let nothing = Envelope::default();
        let claim = Claim::new(key, &nothing);
        let claims = Claims {
            begin: &self.access.begin,
            claims: std::slice::from_ref(&claim),
        };
        let limit = CLAIM_TIMEOUT + STATEMENT_LIMIT;
        let answers = limited(limit, "the claim", session.claim(&claims)).await?;
        if matches!(answers.as_slice(), [Claimed::Won { .. }]) {
            return Ok(true);
        }
        let keys = [key];
        let skipping = session.skip(&keys, None);
        let (existing, _) = limited(STATEMENT_LIMIT, "reading the claim", skipping).await?;
        match existing.as_slice() {
            [Existing::Claim { .. }] => Ok(false),
            // A purge came in between, or something swallows claims.
            _ => Err(Subject::DeadLetter(id).busy(None)),
        }
    }
}

pub(super) fn log(entry: &DeadLetterEntry, by: &str, what: &'static str) {
    tracing::info!(
        dead_letter = entry.id,
        consumer = entry.consumer,
        message_id = entry.message_id,
        reason = entry.reason,
        by,
        "{what}"
    );
}
