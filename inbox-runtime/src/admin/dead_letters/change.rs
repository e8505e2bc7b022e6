//! The transactions that replay and discard dead letters.
//!
//! A transaction changes one dead letter, or a [group](can_join) of them. Each gets the same checks either way. A group
//! changes all of its dead letters or none, and only a single one gets a meaningful result if it is not changed.

use std::time::Duration;

use inbox_core::Envelope;

use super::handle::{DeadLetters, ReplayOutcome};
use crate::admin::handle::CLAIM_TIMEOUT;
use crate::admin::transaction::commit;
use crate::admin::{AdminError, CanChange};
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::{
    Claim, ClaimKey, ClaimOutcome, Claims, ConsumerRow, DeadLetterEntry, DeadLetterReason,
    ExistingClaim, InboxDatabase, Requeued, Session,
};

/// Whether a replay runs a message that was or may have been processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::admin) enum Force {
    No,
    /// Accepts only that the claim of a copy may have expired.
    Bulk,
    Yes,
}

impl Force {
    /// Returns the key under which a replay is queued. Without one, the message gets its id when it runs.
    fn key(self, entry: &DeadLetterEntry) -> Option<ClaimKey<'_>> {
        match self {
            Self::Yes => ClaimKey::of_forced_replay(entry),
            _ => ClaimKey::of_dead_letter(entry).filter(|_| !entry.has_taken_id()),
        }
    }

    const fn too_weak(self, entry: &DeadLetterEntry, explanation: &'static str) -> AdminError {
        let (id, reason) = (entry.id.0, entry.reason);
        match self {
            Self::No => AdminError::NeedsForce {
                id,
                reason,
                explanation,
            },
            _ => AdminError::NeedsOwnReplay {
                id,
                reason,
                explanation,
            },
        }
    }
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

    /// A discarded dead letter can only be forgotten.
    const fn check_exists(self, entry: &DeadLetterEntry) -> Result<(), AdminError> {
        match (self, entry.discarded_at) {
            (Self::Keep, Some(_)) => Err(AdminError::DeadLetterNotFound { id: entry.id.0 }),
            _ => Ok(()),
        }
    }
}

impl<Db: InboxDatabase, R: CanChange> DeadLetters<Db, R> {
    pub(in crate::admin) async fn replay_one(
        &self,
        id: i64,
        force: Force,
    ) -> Result<ReplayOutcome, AdminError> {
        self.admin
            .with_session(&subject(id), |session, _| {
                Box::pin(self.find_and_replay(session, id, force))
            })
            .await
    }

    pub(super) async fn discard_one(
        &self,
        id: i64,
        was_open: Option<bool>,
        record: Record,
    ) -> Result<(), AdminError> {
        self.admin
            .with_session(&subject(id), |session, _| {
                Box::pin(self.find_and_discard(session, id, was_open, record))
            })
            .await
    }

    pub(super) async fn find_and_replay(
        &self,
        session: &mut Session<Db>,
        id: i64,
        force: Force,
    ) -> Result<ReplayOutcome, AdminError> {
        let entry = self.find(session, id).await?;
        self.try_replay(session, &[entry], force).await
    }

    pub(super) async fn find_and_discard(
        &self,
        session: &mut Session<Db>,
        id: i64,
        was_open: Option<bool>,
        record: Record,
    ) -> Result<(), AdminError> {
        let entry = self.find(session, id).await?;
        record.check_exists(&entry)?;
        if was_open.is_some_and(|was_open| was_open != entry.is_open()) {
            return Err(AdminError::Changed { id });
        }
        self.try_discard(session, &[entry], record).await
    }

    /// Holds the messages' claims until just before the commit. This keeps other copies from running in the meantime,
    /// and only the claim can tell whether a message was processed.
    pub(super) async fn try_replay(
        &self,
        session: &mut Session<Db>,
        entries: &[DeadLetterEntry],
        force: Force,
    ) -> Result<ReplayOutcome, AdminError> {
        entries
            .iter()
            .try_for_each(|entry| check_force(entry, force))?;
        let keys = Vec::from_iter(entries.iter().filter_map(|entry| force.key(entry)));
        let rerun = entries.first().and_then(|entry| rerun_name(entry, force));
        let mut has_keys = !keys.is_empty();
        if !has_keys {
            self.admin.begin(session).await?;
        } else if let Some(claim) = self.claim(session, entries, keys, rerun.as_deref()).await? {
            self.admin.begin(session).await?;
            if rerun.is_some() || !is_of_another(session, &claim, &entries[0]).await? {
                return Ok(ReplayOutcome::Duplicate);
            }
            // Like that of a collision, its id is read again.
            has_keys = false;
        }
        let key_of = |entry| force.key(entry).filter(|_| has_keys);
        // All dead letters are locked before the first message is queued, which takes the order lock.
        let mut all_locked = Vec::new();
        for entry in entries {
            let id = entry.id.0;
            if let Some(key) = key_of(entry) {
                if let Some(other) = session.dead_letters().other_blocking(key, id).await? {
                    return Err(AdminError::Conflict { id, other });
                }
                session.dead_letters().reset_attempts(key).await?;
                session.dead_letters().supersede_discarded(key).await?;
            }
            let locked = lock(session, entry, entries).await?;
            check_force(&locked, force)?;
            // A copy or a replay has reopened it with another reason, so the wrong claim is held, or none.
            if locked.has_taken_id() != entry.has_taken_id() {
                return Err(AdminError::busy(&subject(id), None));
            }
            all_locked.push((locked, key_of(entry)));
        }
        let by = self.admin.role.name();
        for (locked, key) in all_locked {
            if !queue(session, &locked, key, by, force).await? {
                return Ok(ReplayOutcome::AlreadyQueued);
            }
        }
        commit(session, &subject_of(entries)).await?;
        log(entries, by, "a dead letter was queued for replay");
        Ok(ReplayOutcome::Queued)
    }

    pub(super) async fn try_discard(
        &self,
        session: &mut Session<Db>,
        entries: &[DeadLetterEntry],
        record: Record,
    ) -> Result<(), AdminError> {
        // After a replay, the attempt count belongs to the replayed message.
        let key_of =
            |entry| ClaimKey::of_dead_letter(entry).filter(|_| DeadLetterEntry::is_open(entry));
        let keys = Vec::from_iter(entries.iter().filter_map(key_of));
        // The claim keeps other processes from parking or dead-lettering a message with this id.
        let is_claimed = !keys.is_empty()
            && self
                .claim(session, entries, keys.clone(), None)
                .await?
                .is_none();
        if !is_claimed {
            self.admin.begin(session).await?;
        }
        for entry in entries {
            let id = entry.id.0;
            // Another open dead letter with this id still needs the attempt count to block its message.
            if let Some(key) = key_of(entry)
                && session
                    .dead_letters()
                    .other_blocking(key, id)
                    .await?
                    .is_none()
            {
                session.dead_letters().reset_attempts(key).await?;
            }
            // A failed replay may have reopened the dead letter, which is then the only copy of the message.
            let locked = lock(session, entry, entries).await?;
            record.check_exists(&locked)?;
            if locked.is_open() != entry.is_open() {
                return Err(AdminError::Changed { id });
            }
            if record == Record::Keep {
                session.dead_letters().discard(id).await?;
            } else if !session.dead_letters().remove(id).await? {
                return Err(AdminError::DeadLetterNotFound { id });
            } else if let Some(key) = ClaimKey::of_dead_letter(entry) {
                session.dead_letters().forget_discarded(key).await?;
            }
        }
        for key in keys {
            session.messages().remove_dead(key).await?;
            if is_claimed {
                session.withdraw_claim(key).await?;
            }
        }
        commit(session, &subject_of(entries)).await?;
        log(
            entries,
            self.admin.role.name(),
            "a dead letter was discarded",
        );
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

    /// Begins a transaction by claiming the messages. If a single one has a claim already, returns that, with no
    /// transaction open.
    async fn claim(
        &self,
        session: &mut Session<Db>,
        entries: &[DeadLetterEntry],
        mut keys: Vec<ClaimKey<'_>>,
        rerun: Option<&str>,
    ) -> Result<Option<ExistingClaim>, AdminError> {
        // The claims are never committed, so their content does not matter.
        let empty = Envelope::default();
        keys.sort_unstable_by_key(|key| key.message_id.encoded());
        let claim = |key| Claim::new(key, &empty).for_rerun(rerun);
        let claims = Claims {
            begin: &self.admin.begin,
            claims: &Vec::from_iter(keys.iter().copied().map(claim)),
            fails_on_lock: false,
        };
        let limit = CLAIM_TIMEOUT + STATEMENT_LIMIT;
        let results = with_timeout(limit, "the claim", session.claim(&claims)).await?;
        let won = results
            .iter()
            .filter(|it| matches!(it, ClaimOutcome::Won { .. }));
        if won.count() == keys.len() {
            return Ok(None);
        }
        // Confirming a duplicate commits, which must never happen to the other claims of a group.
        if keys.len() == 1 {
            let confirming = with_timeout(
                STATEMENT_LIMIT,
                "reading the claim",
                session.skip(&keys, None),
            );
            if let Some(claim) = confirming.await?.0.pop().flatten() {
                return Ok(Some(claim));
            }
        }
        // For a single message, a purge removed the claim in between, or a trigger suppresses claims.
        Err(AdminError::busy(&subject_of(entries), None))
    }
}

/// Returns `true` if another message took the id of an open dead letter, for example while that was parked.
async fn is_of_another<Db: InboxDatabase>(
    session: &mut Session<Db>,
    claim: &ExistingClaim,
    entry: &DeadLetterEntry,
) -> sqlx::Result<bool> {
    let letter = session.dead_letters().read(entry.id.0).await?;
    Ok(letter.is_some_and(|it| {
        it.entry.is_open()
            && claim.differs_from_stored(it.payload, it.entry.message_type.as_deref())
    }))
}

/// Returns `true` if `entry` can share a transaction with `group`, which is not empty.
///
/// Claims that are made together need the same consumer and table, and distinct ids. A rerun's claim is made alone.
pub(super) fn can_join(group: &[DeadLetterEntry], entry: &DeadLetterEntry) -> bool {
    let kind = |it: &DeadLetterEntry| {
        let has_key = ClaimKey::of_dead_letter(it).is_some();
        (
            has_key,
            it.has_taken_id(),
            it.is_open(),
            it.created_at.is_some(),
        )
    };
    let id = |it| ClaimKey::of_dead_letter(it).map(|key| key.message_id);
    entry.rerun.is_none()
        && group.iter().all(|other| {
            other.rerun.is_none()
                && other.consumer == entry.consumer
                && kind(other) == kind(entry)
                && (id(entry).is_none() || id(other) != id(entry))
        })
}

/// Locks one of `entries`. A group was formed from a list, so it fails if the dead letter has changed since.
async fn lock<Db: InboxDatabase>(
    session: &mut Session<Db>,
    entry: &DeadLetterEntry,
    entries: &[DeadLetterEntry],
) -> Result<DeadLetterEntry, AdminError> {
    let id = entry.id.0;
    match session.dead_letters().lock(id).await? {
        None => Err(AdminError::DeadLetterNotFound { id }),
        Some(locked) if entries.len() > 1 && locked != *entry => Err(AdminError::Changed { id }),
        Some(locked) => Ok(locked),
    }
}

/// Queues the message of a locked dead letter, and withdraws its claim. Returns `false` if it was already queued.
async fn queue<Db: InboxDatabase>(
    session: &mut Session<Db>,
    entry: &DeadLetterEntry,
    key: Option<ClaimKey<'_>>,
    by: &str,
    force: Force,
) -> Result<bool, AdminError> {
    let was_done = match session.messages().queue_dead_letter(entry, key).await? {
        Requeued::AlreadyQueued => return Ok(false),
        requeued => requeued == Requeued::WasDone,
    };
    if force != Force::Yes
        && let Some(explanation) = risk_of_repeating(entry, was_done)
    {
        return Err(force.too_weak(entry, explanation));
    }
    if force == Force::No && key.is_none() && may_have_expired(session, entry).await? {
        let explanation = "its id is read again, so a copy may have been processed under a claim that is now older \
            than the retention and has expired";
        return Err(force.too_weak(entry, explanation));
    }
    session.dead_letters().mark_replayed(entry.id.0, by).await?;
    if let Some(key) = key {
        // Any of these shows that the message was processed. Its claim may have been purged.
        let was_processed = session.holds_committed_claim()
            || entry.rerun.is_some()
            || !entry.is_open()
            || was_done;
        if let Some(name) = rerun_name(entry, force).filter(|_| was_processed) {
            session.messages().set_rerun(entry.id.0, key, &name).await?;
        }
        session.withdraw_claim(key).await?;
    } else if let Some(taken) = ClaimKey::of_dead_letter(entry) {
        // A stored message has left a dead row under the old id.
        session.messages().remove_dead(taken).await?;
    }
    Ok(true)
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

/// Rejects a normal replay of a dead letter whose message has a claim, and any replay of one without a payload.
fn check_force(entry: &DeadLetterEntry, force: Force) -> Result<(), AdminError> {
    match entry.reason {
        _ if entry.discarded_at.is_some() => Err(AdminError::DeadLetterNotFound { id: entry.id.0 }),
        _ if entry.is_erased => Err(AdminError::Erased { id: entry.id.0 }),
        _ if force == Force::Yes || entry.has_taken_id() => Ok(()),
        reason if reason.keeps_claim() && entry.is_open() => {
            let explanation = if reason == DeadLetterReason::HandlerCommitted {
                "its handler committed the transaction, so some or all of its writes may already exist"
            } else {
                "another message with its id was processed, and an earlier forced replay has failed"
            };
            Err(force.too_weak(entry, explanation))
        }
        _ => Ok(()),
    }
}

/// Explains why a message may have been processed although no claim was found.
fn risk_of_repeating(entry: &DeadLetterEntry, was_done: bool) -> Option<&'static str> {
    Some(match entry.reason {
        _ if !entry.is_open() => "it was already replayed, and may have been processed",
        DeadLetterReason::Late => {
            "it arrived after the retention, so a copy may have been processed and forgotten"
        }
        DeadLetterReason::Unknown => {
            "a later version gave it a reason that this one does not know, so it may have taken effect"
        }
        DeadLetterReason::EscapedWrites => {
            "its handler wrote outside the transaction, so some or all of its writes may already exist"
        }
        _ if was_done => "a stored message with the same id was processed",
        _ => return None,
    })
}

/// Returns `true` if the purge may have removed the claim that a message will meet once it has its id.
///
/// The purge keeps only the claim with the consumer and the id that an open dead letter has recorded.
async fn may_have_expired<Db: InboxDatabase>(
    session: &mut Session<Db>,
    entry: &DeadLetterEntry,
) -> sqlx::Result<bool> {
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
            // When this copy arrived, the claim of an earlier one may have been almost as old as the retention. But if
            // its id was taken, so was theirs, and only a later copy can have been claimed under a corrected one.
            let earlier = if entry.has_taken_id() {
                Duration::ZERO
            } else {
                kept
            };
            let oldest_claim = entry.first_failed_at.checked_sub(earlier);
            age >= kept || row.watermark > oldest_claim
        })
    };
    let rows = session.consumers().all().await?;
    Ok(rows.iter().any(|row| may_take_it(row) && is_expired(row)))
}

pub(super) fn subject(id: i64) -> String {
    format!("dead letter {id}")
}

fn subject_of(entries: &[DeadLetterEntry]) -> String {
    match entries {
        [first, .., last] => format!("a group of dead letters from {} to {}", first.id, last.id),
        _ => subject(entries.first().map_or(0, |it| it.id.0)),
    }
}

fn log(entries: &[DeadLetterEntry], by: &str, event: &'static str) {
    for entry in entries {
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
}
