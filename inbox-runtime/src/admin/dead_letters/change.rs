//! The transactions that replay and discard one dead letter.

use inbox_core::Envelope;

use super::handle::{DeadLetters, ReplayOutcome};
use crate::admin::AdminError;
use crate::admin::handle::CLAIM_TIMEOUT;
use crate::admin::transaction::commit;
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::{
    Claim, ClaimKey, ClaimOutcome, Claims, ConsumerRow, DeadLetterEntry, DeadLetterReason,
    ExistingClaim, InboxDatabase, Session,
};

/// Whether a replay runs a message that was or may have been processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::admin) enum Force {
    No,
    Yes,
}

/// What a discard does with the record that keeps copies of the message from running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Record {
    Keep,
    Forget,
}

impl Record {
    /// Returns the name of the action in the audit log.
    pub(super) const fn verb(self) -> &'static str {
        match self {
            Self::Keep => "discard",
            Self::Forget => "forget",
        }
    }
}

impl<Db: InboxDatabase> DeadLetters<Db> {
    pub(in crate::admin) async fn replay_one(
        &self,
        id: i64,
        by: &str,
        force: Force,
    ) -> Result<ReplayOutcome, AdminError> {
        self.admin
            .with_session(&subject(id), |session, _| {
                Box::pin(self.try_replay(session, id, by, force))
            })
            .await
    }

    pub(super) async fn discard_one(
        &self,
        id: i64,
        by: &str,
        was_open: Option<bool>,
        record: Record,
    ) -> Result<(), AdminError> {
        self.admin
            .with_session(&subject(id), |session, _| {
                Box::pin(self.try_discard(session, id, by, was_open, record))
            })
            .await
    }

    /// Holds the message's claim until just before the commit. This keeps other copies from running in the meantime,
    /// and only the claim can tell whether the message was processed.
    async fn try_replay(
        &self,
        session: &mut Session<Db>,
        id: i64,
        by: &str,
        force: Force,
    ) -> Result<ReplayOutcome, AdminError> {
        let entry = self.find(session, id).await?;
        check_force(&entry, force)?;
        let key = match force {
            Force::No => ClaimKey::of_dead_letter(&entry),
            Force::Yes => ClaimKey::of_forced_replay(&entry),
        };
        match key {
            Some(key) => {
                let rerun = rerun_name(&entry, force);
                if !self.claim(session, id, key, rerun.as_deref()).await? {
                    return Ok(ReplayOutcome::Duplicate);
                }
            }
            None => self.admin.begin(session).await?,
        }
        if let Some(key) = key {
            if let Some(other) = session.dead_letters().other_blocking(key, id).await? {
                return Err(AdminError::Conflict { id, other });
            }
            session.dead_letters().reset_attempts(key).await?;
            session.dead_letters().supersede_discarded(key).await?;
        }
        let locked = session.dead_letters().lock(id).await?;
        let locked = locked.ok_or(AdminError::DeadLetterNotFound { id })?;
        check_force(&locked, force)?;
        let risk = match force {
            Force::No => risk_of_repeating(session, &locked).await?,
            Force::Yes => None,
        };
        let rerun = match (key, rerun_name(&locked, force)) {
            (Some(key), Some(name)) if was_processed(session, &locked, key).await? => {
                Some((key, name))
            }
            _ => None,
        };
        if !session.messages().queue_dead_letter(&locked, key).await? {
            return Ok(ReplayOutcome::AlreadyQueued);
        }
        if let Some(explanation) = risk {
            return Err(needs_force(&locked, explanation));
        }
        session.dead_letters().mark_replayed(id, by).await?;
        if let Some((key, name)) = rerun {
            session.messages().set_rerun(id, key, &name).await?;
        }
        if let Some(key) = key {
            session.withdraw_claim(key).await?;
        }
        commit(session, &subject(id)).await?;
        log(&entry, by, "a dead letter was queued for replay");
        Ok(ReplayOutcome::Queued)
    }

    async fn try_discard(
        &self,
        session: &mut Session<Db>,
        id: i64,
        by: &str,
        was_open: Option<bool>,
        record: Record,
    ) -> Result<(), AdminError> {
        let entry = self.find(session, id).await?;
        let exists =
            |entry: &DeadLetterEntry| record == Record::Forget || entry.discarded_at.is_none();
        if !exists(&entry) {
            return Err(AdminError::DeadLetterNotFound { id });
        }
        if was_open.is_some_and(|was_open| was_open != entry.is_open()) {
            return Err(AdminError::Changed { id });
        }
        // After a replay, the attempt count belongs to the replayed message.
        let key = ClaimKey::of_dead_letter(&entry).filter(|_| entry.is_open());
        // The claim keeps other processes from parking or dead-lettering a message with this id.
        let is_claimed = match key {
            Some(key) => self.claim(session, id, key, None).await?,
            None => false,
        };
        if !is_claimed {
            self.admin.begin(session).await?;
        }
        // Another open dead letter with this id still needs the attempt count to block its message.
        if let Some(key) = key
            && session
                .dead_letters()
                .other_blocking(key, id)
                .await?
                .is_none()
        {
            session.dead_letters().reset_attempts(key).await?;
        }
        // A failed replay may have reopened the dead letter, which is then the only copy of the message.
        let locked = session.dead_letters().lock(id).await?;
        if locked
            .filter(exists)
            .ok_or(AdminError::DeadLetterNotFound { id })?
            .is_open()
            != entry.is_open()
        {
            return Err(AdminError::Changed { id });
        }
        if record == Record::Keep {
            session.dead_letters().discard(id).await?;
        } else if !session.dead_letters().remove(id).await? {
            return Err(AdminError::DeadLetterNotFound { id });
        } else if let Some(key) = ClaimKey::of_dead_letter(&entry) {
            session.dead_letters().forget_discarded(key).await?;
        }
        if let Some(key) = key {
            session.messages().remove_dead(key).await?;
        }
        if let Some(key) = key.filter(|_| is_claimed) {
            session.withdraw_claim(key).await?;
        }
        commit(session, &subject(id)).await?;
        log(&entry, by, "a dead letter was discarded");
        Ok(())
    }

    /// Reads a dead letter before the transaction that changes it.
    async fn find(
        &self,
        session: &mut Session<Db>,
        id: i64,
    ) -> Result<DeadLetterEntry, AdminError> {
        let statements = self.admin.statements();
        if Db::is_behind_pooler(statements) {
            self.admin.begin(session).await?;
        }
        let entry = session.dead_letters().find(id).await?;
        if Db::is_behind_pooler(statements) {
            with_timeout(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await?;
        }
        entry.ok_or(AdminError::DeadLetterNotFound { id })
    }

    /// Begins a transaction by claiming the message. Returns `false`, with no transaction open, for a duplicate.
    async fn claim(
        &self,
        session: &mut Session<Db>,
        id: i64,
        key: ClaimKey<'_>,
        rerun: Option<&str>,
    ) -> Result<bool, AdminError> {
        // The claim is never committed, so its content does not matter.
        let empty = Envelope::default();
        let claims = Claims {
            begin: &self.admin.begin,
            claims: &[Claim::new(key, &empty).for_rerun(rerun)],
            fails_on_lock: false,
        };
        let limit = CLAIM_TIMEOUT + STATEMENT_LIMIT;
        let results = with_timeout(limit, "the claim", session.claim(&claims)).await?;
        if matches!(results.as_slice(), [ClaimOutcome::Won { .. }]) {
            return Ok(true);
        }
        let keys = [key];
        let (existing, _) = with_timeout(
            STATEMENT_LIMIT,
            "reading the claim",
            session.skip(&keys, None),
        )
        .await?;
        match existing.as_slice() {
            [ExistingClaim::Claim { .. }] => Ok(false),
            // A purge removed the claim in between, or a trigger suppresses claims.
            _ => Err(AdminError::busy(&subject(id), None)),
        }
    }
}

/// Names the rerun that a replay continues or starts if its message was processed. Returns `None` if such a message
/// must not run.
fn rerun_name(entry: &DeadLetterEntry, force: Force) -> Option<String> {
    let unfinished = match entry.reason {
        // For these reasons, force only accepts that a claim may have been missed. One that is found still counts.
        DeadLetterReason::Late | DeadLetterReason::InvalidCreatedAt => return None,
        // If that was a rerun, it has taken effect.
        DeadLetterReason::HandlerCommitted => None,
        _ => entry.rerun.clone().filter(|_| entry.is_open()),
    };
    let new = (force == Force::Yes).then(|| format!("dead-letter:{}:{}", entry.id, entry.replays));
    unfinished.or(new)
}

/// Returns `true` if any record shows that the message was processed. Its claim may have been purged.
async fn was_processed<Db: InboxDatabase>(
    session: &mut Session<Db>,
    entry: &DeadLetterEntry,
    key: ClaimKey<'_>,
) -> sqlx::Result<bool> {
    Ok(session.holds_committed_claim()
        || entry.rerun.is_some()
        || !entry.is_open()
        || session.messages().is_done(key).await?)
}

/// Rejects a normal replay of a dead letter whose message has a claim, and any replay of one without a payload.
fn check_force(entry: &DeadLetterEntry, force: Force) -> Result<(), AdminError> {
    match entry.reason {
        _ if entry.discarded_at.is_some() => Err(AdminError::DeadLetterNotFound { id: entry.id.0 }),
        _ if entry.is_erased => Err(AdminError::Erased { id: entry.id.0 }),
        reason if reason.keeps_claim() && entry.is_open() && force == Force::No => {
            let explanation = if reason == DeadLetterReason::HandlerCommitted {
                "its handler committed the transaction, so some or all of its writes may already exist"
            } else {
                "a message with the same id and a different payload was processed"
            };
            Err(needs_force(entry, explanation))
        }
        _ => Ok(()),
    }
}

/// Explains why a message may have been processed although no claim was found.
///
/// A missing claim proves nothing unless the purge had to keep it, which it does for an open dead letter with the
/// claim's consumer and id.
async fn risk_of_repeating<Db: InboxDatabase>(
    session: &mut Session<Db>,
    entry: &DeadLetterEntry,
) -> sqlx::Result<Option<&'static str>> {
    if !entry.is_open() {
        return Ok(Some("it was already replayed, and may have been processed"));
    }
    if entry.reason == DeadLetterReason::Late {
        return Ok(Some(
            "it arrived after the retention, so a copy may have been processed and forgotten",
        ));
    }
    if let Some(key) = ClaimKey::of_dead_letter(entry) {
        let is_done = session.messages().is_done(key).await?;
        return Ok(is_done.then_some("a stored message with the same id was processed"));
    }
    let now = Db::now(session.tx()).await?;
    let age = now
        .duration_since(entry.first_failed_at)
        .unwrap_or_default();
    let may_take_it = |row: &ConsumerRow| match &entry.consumer {
        Some(consumer) => row.name == *consumer,
        None => {
            let mut entries = row.routing_entries().into_iter().flatten();
            // A format may find a type where there was none, or where the transform failed.
            let known_type = entry.message_type.as_deref().filter(|_| {
                !matches!(
                    entry.reason,
                    DeadLetterReason::Rejected | DeadLetterReason::Canceled
                )
            });
            entries.any(|it| {
                let message_type = known_type.or(it.subscription.message_type.as_deref());
                it.subscription.matches(&entry.source, message_type)
            })
        }
    };
    let is_expired = |row: &ConsumerRow| {
        // After a reset, the retention is unknown until a process records it again.
        row.retention.processed.is_none_or(|kept| {
            // When this copy arrived, the claim of an earlier one may have been almost as old as the retention.
            let oldest_claim = entry.first_failed_at.checked_sub(kept);
            age >= kept || row.watermark > oldest_claim
        })
    };
    let rows = session.consumers().all().await?;
    let has_expired = rows.iter().any(|row| may_take_it(row) && is_expired(row));
    Ok(has_expired.then_some(
        "it has no consumer or valid id, so a copy may have been processed under a claim that is now older than the \
         retention and has expired",
    ))
}

fn needs_force(entry: &DeadLetterEntry, explanation: &'static str) -> AdminError {
    AdminError::NeedsForce {
        id: entry.id.0,
        reason: entry.reason,
        explanation,
    }
}

fn subject(id: i64) -> String {
    format!("dead letter {id}")
}

fn log(entry: &DeadLetterEntry, by: &str, event: &'static str) {
    tracing::info!(
        dead_letter = entry.id.0,
        consumer = entry.consumer,
        message_id = entry.message_id,
        tenant = entry.tenant,
        reason = entry.reason.as_str(),
        by,
        "{event}"
    );
}
