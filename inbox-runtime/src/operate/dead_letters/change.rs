//! What replay and discard share: a transaction on one entry, which is retried after a conflict.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::{
    Claim, ClaimKey, Claimed, Claims, DeadLetterEntry, Envelope, ErrorClass, Existing,
    InboxDatabase, Session,
};

use super::error::DeadLetterError;
use super::store::{CLAIM_TIMEOUT, DeadLetters};
use crate::connection::STATEMENT_LIMIT;

/// How long a COMMIT may take before its outcome counts as unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a change is tried that conflicts with another transaction.
const TRIES: usize = 3;

/// The longest name of an operator, in bytes.
const LONGEST_NAME: usize = 255;

impl<Db: InboxDatabase> DeadLetters<Db> {
    /// Runs `transaction` on the entry `id` and rolls back whatever it leaves open.
    ///
    /// The session is kept in `kept` for the next change; the caller [`release`]s it.
    pub(super) async fn change<'a, T>(
        &'a self,
        kept: &mut Option<Session<Db>>,
        id: i64,
        // The double reference tells the compiler that what the closure borrows outlives the future.
        transaction: impl for<'s> Fn(
            &'s &'a Self,
            &'s mut Session<Db>,
        ) -> BoxFuture<'s, Result<T, DeadLetterError>>,
    ) -> Result<T, DeadLetterError> {
        let mut source = None;
        for _ in 0..TRIES {
            let mut session = match kept.take() {
                Some(session) => session,
                None => {
                    let opening = Session::open(&self.pool, Arc::clone(&self.layout));
                    limited(
                        STATEMENT_LIMIT,
                        "taking a connection from the pool",
                        opening,
                    )
                    .await?
                }
            };
            let result = transaction(&self, &mut session).await;
            // A session that cannot roll back is closed, which has the same effect.
            let rolled_back = limited(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await;
            *kept = rolled_back.is_ok().then_some(session);
            source = match result {
                Err(DeadLetterError::Database(error))
                    if Db::classify(&error) == ErrorClass::Transient =>
                {
                    Some(error)
                }
                Err(DeadLetterError::Busy { source, .. }) => source,
                result => return result,
            };
        }
        Err(DeadLetterError::Busy { id, source })
    }

    /// An entry as it is now, before a transaction is begun to change it.
    pub(super) async fn find(
        &self,
        session: &mut Session<Db>,
        id: i64,
    ) -> Result<DeadLetterEntry, DeadLetterError> {
        if self.behind_pooler {
            self.begin(session).await?;
        }
        let entry = Db::find_dead_letter(session.tx(), self.statements(), id).await?;
        if self.behind_pooler {
            limited(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await?;
        }
        entry.ok_or(DeadLetterError::Unknown { id })
    }

    pub(super) async fn begin(&self, session: &mut Session<Db>) -> Result<(), DeadLetterError> {
        limited(STATEMENT_LIMIT, "BEGIN", session.begin(&self.begin)).await
    }

    /// Begins a transaction with the claim of an entry's message. `false`: it was processed, and nothing is open.
    pub(super) async fn claim(
        &self,
        session: &mut Session<Db>,
        id: i64,
        key: ClaimKey<'_>,
    ) -> Result<bool, DeadLetterError> {
        // The claim is never committed, so its content does not matter.
        let nothing = Envelope::default();
        let claim = Claim::new(key, &nothing);
        let claims = Claims {
            begin: &self.begin,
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
            _ => Err(DeadLetterError::Busy { id, source: None }),
        }
    }
}

/// The key under which the consumer of an entry claims its message.
pub(super) fn key_of(entry: &DeadLetterEntry) -> Option<ClaimKey<'_>> {
    Some(ClaimKey {
        consumer: entry.consumer.as_deref()?,
        message_id: entry.message_id.as_deref()?,
    })
}

pub(super) fn check_name(by: &str) -> Result<(), DeadLetterError> {
    let problem = if by.trim().is_empty() {
        "it is blank; say who acts"
    } else if by.len() > LONGEST_NAME {
        "it has more than 255 bytes"
    } else if by.contains('\0') {
        "it contains the character U+0000"
    } else {
        return Ok(());
    };
    Err(DeadLetterError::Operator {
        by: by.to_owned(),
        problem,
    })
}

pub(super) async fn commit<Db: InboxDatabase>(
    session: &mut Session<Db>,
    id: i64,
) -> Result<(), DeadLetterError> {
    match limited(COMMIT_TIMEOUT, "COMMIT", session.commit()).await {
        Ok(()) => Ok(()),
        Err(DeadLetterError::Database(error)) if Db::is_known_rollback(&error) => Err(error.into()),
        Err(DeadLetterError::Database(error)) => Err(DeadLetterError::Unconfirmed {
            id,
            source: Some(error),
        }),
        Err(_) => Err(DeadLetterError::Unconfirmed { id, source: None }),
    }
}

pub(super) async fn release<Db: InboxDatabase>(session: Option<Session<Db>>) {
    if let Some(session) = session {
        let _ = tokio::time::timeout(STATEMENT_LIMIT, session.release()).await;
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

async fn limited<T>(
    limit: Duration,
    what: &'static str,
    statements: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, DeadLetterError> {
    let answer = tokio::time::timeout(limit, statements).await;
    Ok(answer.or(Err(DeadLetterError::Hung { what }))??)
}
