//! The transactions that replay and discard dead letters. `policy.rs` decides a replay.
//!
//! A transaction changes one dead letter, or a [group](can_join) of them. Each gets the same checks either way. A group
//! changes all of its dead letters or none, and only a single one gets a meaningful result if it is not changed.

use inbox_core::Envelope;

use super::advice::refuse;
use super::facts::{gather, with_traces};
use super::handle::{DeadLetters, ReplayOutcome};
use super::policy::{Decision, Force, decide};
use crate::admin::handle::CLAIM_TIMEOUT;
use crate::admin::transaction::commit;
use crate::admin::{AdminError, CanChange};
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::{
    Claim, ClaimKey, ClaimOutcome, Claims, DeadLetterEntry, DeadLetterReason, InboxDatabase,
    Session, Traces,
};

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
        seen: Option<&DeadLetterEntry>,
        record: Record,
    ) -> Result<(), AdminError> {
        self.admin
            .with_session(&subject(id), |session, _| {
                Box::pin(self.find_and_discard(session, id, seen, record))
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
        seen: Option<&DeadLetterEntry>,
        record: Record,
    ) -> Result<(), AdminError> {
        let entry = self.find(session, id).await?;
        record.check_exists(&entry)?;
        if seen.is_some_and(|seen| has_changed(seen, &entry)) {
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
        let keys = Vec::from_iter(entries.iter().filter_map(|it| key_to_claim(it, force)));
        // The claim of a rerun also locks one that exists. It fails only if another operator has just forced this one.
        let rerun = match entries {
            [entry] => Some(new_rerun(entry)),
            _ => None,
        };
        if keys.is_empty() {
            self.admin.begin(session).await?;
        } else if !self
            .claim(session, entries, keys.clone(), rerun.as_deref())
            .await?
        {
            return Ok(ReplayOutcome::Duplicate);
        }
        // All dead letters are locked before the order lock.
        let all_locked = lock(session, entries).await?;
        for (entry, locked) in entries.iter().zip(&all_locked) {
            if locked.discarded_at.is_some() {
                return Err(AdminError::DeadLetterNotFound { id: entry.id.0 });
            }
            // A copy or a replay has reopened it with another reason, so the wrong claim is held, or none.
            if key_to_claim(locked, force) != key_to_claim(entry, force) {
                return Err(AdminError::busy(&subject(entry.id.0), None));
            }
        }
        // Storing takes no claim, so only this keeps a copy from getting a dead letter after the facts are read.
        if let Some(consumer) = entries.first().and_then(|it| it.consumer.as_deref()) {
            session.messages().lock_order(consumer).await?;
        }
        let (by, statements) = (self.admin.role.name(), self.admin.statements());
        let without_traces = session.messages().without_traces(&all_locked).await?;
        let mut replays = Vec::new();
        for entry in &all_locked {
            let key = key_to_claim(entry, force);
            let has_new_claim = key.is_some() && !session.has_committed_claim();
            let is_alone = has_new_claim && without_traces.contains(&entry.id.0);
            let facts = match is_alone {
                true => {
                    with_traces::<Db>(session.tx(), statements, entry, Traces::default()).await?
                }
                false => gather::<Db>(session.tx(), statements, entry, has_new_claim).await?,
            };
            // Without a key, `queue` would have the id read again, which only `ReadId` has found safe.
            let claimed = || key.ok_or_else(|| not_claimed(entry));
            let (key, rerun) = match decide(&facts, force) {
                Decision::Run => (Some(claimed()?), None),
                Decision::ReadId => (None, None),
                Decision::Rerun { continues: true } => (Some(claimed()?), entry.rerun.clone()),
                Decision::Rerun { continues: false } => (Some(claimed()?), Some(new_rerun(entry))),
                Decision::Duplicate => return Ok(ReplayOutcome::Duplicate),
                Decision::AlreadyQueued => return Ok(ReplayOutcome::AlreadyQueued),
                Decision::Refuse(why) => return Err(refuse(entry, &facts, why)),
            };
            replays.push(Replay {
                entry,
                key,
                rerun,
                is_alone,
            });
        }
        session
            .dead_letters()
            .mark_replayed(&all_locked, by)
            .await?;
        if !queue(session, &replays).await? {
            return Err(AdminError::busy(&subject_of(entries), None));
        }
        session.withdraw_claims(&keys).await?;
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
        // A collision's id and attempts belong to another message, and a claim would read all collisions with that id.
        let is_collision = |entry: &DeadLetterEntry| entry.reason == DeadLetterReason::Collision;
        let own_key_of = |entry| key_of(entry).filter(|_| !is_collision(entry));
        let own_keys = Vec::from_iter(entries.iter().filter_map(own_key_of));
        // The claim keeps other processes from parking or dead-lettering a message with this id.
        let is_claimed =
            !own_keys.is_empty() && self.claim(session, entries, own_keys.clone(), None).await?;
        if !is_claimed {
            self.admin.begin(session).await?;
        }
        // Deleting a dead letter would not stop its replay. A later replay counts as a change below.
        if let Some((id, waiting)) = session.messages().queued_replay(entries).await? {
            return Err(AdminError::ReplayQueued { id, waiting });
        }
        let without_traces = session.messages().without_traces(entries).await?;
        let mut to_reset = Vec::new();
        for entry in entries {
            // Another open dead letter with this id still needs the attempt count to block its message.
            let (id, letters) = (entry.id.0, session.dead_letters());
            if let Some(key) = own_key_of(entry)
                && (without_traces.contains(&id)
                    || letters.other_blocking(key, id).await?.is_none())
            {
                to_reset.push(key);
            }
        }
        session.dead_letters().reset_attempts(&to_reset).await?;
        // A failed replay may have reopened a dead letter, which is then the only copy of the message.
        let all_locked = lock(session, entries).await?;
        for (entry, locked) in entries.iter().zip(&all_locked) {
            record.check_exists(locked)?;
            if has_changed(entry, locked) {
                return Err(AdminError::Changed { id: entry.id.0 });
            }
        }
        match record {
            Record::Keep => session.dead_letters().discard(&all_locked).await?,
            Record::Forget => forget(session, entries).await?,
        }
        if let Some(key) = keys.first() {
            session.messages().lock_order(key.consumer).await?;
        }
        session.messages().remove_dead(&keys).await?;
        if is_claimed {
            session.withdraw_claims(&own_keys).await?;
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

    /// Begins a transaction by claiming the messages. If a single one has a claim already, returns `false`, with no
    /// transaction open.
    async fn claim(
        &self,
        session: &mut Session<Db>,
        entries: &[DeadLetterEntry],
        mut keys: Vec<ClaimKey<'_>>,
        rerun: Option<&str>,
    ) -> Result<bool, AdminError> {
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
            return Ok(true);
        }
        // Confirming a duplicate commits, which must never happen to the other claims of a group.
        if keys.len() == 1 {
            let confirming = with_timeout(
                STATEMENT_LIMIT,
                "reading the claim",
                session.skip(&keys, None),
            );
            if confirming.await?.0.pop().flatten().is_some() {
                return Ok(false);
            }
        }
        // For a single message, a purge removed the claim in between, or a trigger suppresses claims.
        Err(AdminError::busy(&subject_of(entries), None))
    }
}

/// Returns `true` if a dead letter was replayed or reopened between two reads.
const fn has_changed(before: &DeadLetterEntry, now: &DeadLetterEntry) -> bool {
    before.is_open() != now.is_open() || before.replays != now.replays
}

/// Returns the key whose claim a replay holds, because the message may be queued under it.
fn key_to_claim(entry: &DeadLetterEntry, force: Force) -> Option<ClaimKey<'_>> {
    match force {
        Force::ByNumber => ClaimKey::of_forced_replay(entry),
        _ => ClaimKey::of_dead_letter(entry).filter(|_| !entry.failed_for_taken_id()),
    }
}

fn not_claimed(entry: &DeadLetterEntry) -> sqlx::Error {
    sqlx::Error::Protocol(format!(
        "dead letter {} was to run under an id whose claim is not held; please report this bug",
        entry.id
    ))
}

/// Names the rerun that the next forced replay would start. Outgoing ids are derived from it.
fn new_rerun(entry: &DeadLetterEntry) -> String {
    format!("dead-letter:{}:{}", entry.id, entry.replays)
}

/// Returns `true` if `entry` can share a transaction with `group`, which is not empty.
///
/// Claims that are made together need the same consumer and table, and distinct ids. A rerun's claim is made alone.
pub(super) fn can_join(group: &[DeadLetterEntry], entry: &DeadLetterEntry) -> bool {
    let kind = |it: &DeadLetterEntry| {
        let has_key = ClaimKey::of_dead_letter(it).is_some();
        (
            has_key,
            it.failed_for_taken_id(),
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

/// Locks all of `entries`. A group was formed from a list, so it fails if a dead letter has changed since.
async fn lock<Db: InboxDatabase>(
    session: &mut Session<Db>,
    entries: &[DeadLetterEntry],
) -> Result<Vec<DeadLetterEntry>, AdminError> {
    let all_locked = session.dead_letters().lock(entries).await?;
    for (at, entry) in entries.iter().enumerate() {
        let id = entry.id.0;
        match all_locked.get(at).filter(|locked| locked.id == entry.id) {
            None => return Err(AdminError::DeadLetterNotFound { id }),
            Some(locked) if entries.len() > 1 && locked != entry => {
                return Err(AdminError::Changed { id });
            }
            Some(_) => {}
        }
    }
    Ok(all_locked)
}

/// Deletes locked dead letters, and the discarded ones with their ids.
async fn forget<Db: InboxDatabase>(
    session: &mut Session<Db>,
    entries: &[DeadLetterEntry],
) -> Result<(), AdminError> {
    let ids = Vec::from_iter(entries.iter().map(|it| it.id.0));
    if let Some(&id) = ids.first()
        && !session.dead_letters().remove(&ids).await?
    {
        return Err(AdminError::DeadLetterNotFound { id });
    }
    let keys = Vec::from_iter(entries.iter().filter_map(ClaimKey::of_dead_letter));
    Ok(session.dead_letters().forget_discarded(&keys).await?)
}

/// A locked dead letter that may be queued.
struct Replay<'a> {
    entry: &'a DeadLetterEntry,
    /// Without a key, the message gets its id when it runs.
    key: Option<ClaimKey<'a>>,
    rerun: Option<String>,
    /// Whether it is known that no other dead letter has its id.
    is_alone: bool,
}

/// Queues the messages of dead letters that were marked as replayed, in order.
///
/// Returns `false` if one has got a row since the facts were read, which can happen because storing takes no claim.
async fn queue<Db: InboxDatabase>(
    session: &mut Session<Db>,
    replays: &[Replay<'_>],
) -> sqlx::Result<bool> {
    for run in replays.chunk_by(|one, next| one.key.is_some() && next.key.is_some()) {
        let mut letters = Vec::new();
        for replay in run {
            let Some(key) = replay.key else {
                session.messages().queue_unidentified(replay.entry).await?;
                // A stored message has left a dead row under the old id.
                if let Some(old) = ClaimKey::of_dead_letter(replay.entry) {
                    session.messages().remove_dead(&[old]).await?;
                }
                continue;
            };
            if !replay.is_alone {
                session.dead_letters().supersede_discarded(key).await?;
            }
            letters.push((replay.entry, key));
        }
        let keys = Vec::from_iter(letters.iter().map(|(_, key)| *key));
        session.dead_letters().reset_attempts(&keys).await?;
        if !session.messages().queue_dead_letters(&letters).await? {
            return Ok(false);
        }
    }
    for replay in replays {
        if let (Some(key), Some(name)) = (replay.key, &replay.rerun) {
            session
                .messages()
                .set_rerun(replay.entry.id.0, key, name)
                .await?;
        }
    }
    Ok(true)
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
