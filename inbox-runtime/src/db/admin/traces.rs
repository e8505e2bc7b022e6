//! Reads what the other tables hold under a dead letter's id, and whose message it is. This takes no locks.

use std::collections::BTreeSet;

use inbox_core::__internal::PayloadHash;

use crate::db::database::Storing;
use crate::db::driver::dialect::{has_id, id_list};
use crate::db::driver::query::Query;
use crate::db::tables::claim::{self, BY_KEY, ClaimKey, ExistingClaim};
use crate::db::tables::dead_letters::DeadLetterRows;
use crate::db::tables::stored::IS_REPLAY_OF_LETTER;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::content::{Difference, Received};
use crate::db::values::dead_letter::DeadLetterEntry;
use crate::db::values::status::IS_OPEN;
use crate::db::values::status::MessageStatus::{self, Dead, Done};

/// The condition that a row shows more than the dead letter with its id.
const IS_TRACE: &str = "status <> 'stopped' AND (status <> 'dead' OR ordering_key IS NOT NULL)";

/// The message that a claim or a row belongs to, seen from a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whose {
    /// The dead letter's message, or an equal copy.
    Own,
    /// One with another type or payload. Nothing tells whether it is a different message, or a retry that varies.
    Other,
}

impl Whose {
    fn of(difference: Option<Difference>) -> Self {
        difference.map_or(Self::Own, |_| Self::Other)
    }
}

/// What a dead letter's message and others with its id have left.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traces {
    pub(crate) claim: Option<Whose>,
    /// Whether the claim shows that the dead letter's rerun has taken effect.
    pub(crate) has_applied_rerun: bool,
    /// The row that waits or runs under the id. A replay that has yet to be identified counts as its own.
    pub(crate) waiting: Option<Whose>,
    /// The row of a processed stored message, which can outlast its claim.
    pub(crate) done: Option<Whose>,
    /// Whether it had a place in an ordering key, and has let the later messages pass.
    pub(crate) was_passed: bool,
    /// The oldest other dead letter that blocks the id.
    pub(crate) blocked_by: Option<i64>,
    /// Whether a step has this payload's hash, or no result.
    pub(crate) may_have_own_step: bool,
    /// Whether a step is not proven to be this message's.
    pub(crate) may_have_other_step: bool,
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Reads the traces of a dead letter. Set `has_new_claim` if the open transaction has inserted its claim.
    pub(crate) async fn traces(
        &mut self,
        entry: &DeadLetterEntry,
        has_new_claim: bool,
    ) -> sqlx::Result<Traces> {
        let mut traces = match ClaimKey::of_forced_replay(entry) {
            Some(key) => self.traces_under(key, entry, has_new_claim).await?,
            None => Traces::default(),
        };
        if self.has_unidentified_replay(entry).await? {
            traces.waiting = Some(Whose::Own);
        }
        Ok(traces)
    }

    /// Returns those of these dead letters that have no [`traces`](Self::traces) other than a claim, and share their id
    /// with no other dead letter. Nearly all are such, and one query for a group saves several for each.
    pub(crate) async fn without_traces(
        &mut self,
        entries: &[DeadLetterEntry],
    ) -> sqlx::Result<BTreeSet<i64>> {
        const HAS_KEY: &str =
            "message_id = letter.message_id AND consumer_name = letter.consumer_name";
        let tables = self.tables;
        let (letters, messages, steps) = (&tables.dead_letters, &tables.messages, &tables.steps);
        // The server could turn NOT EXISTS into a join that reads the whole table.
        let none_of = [
            format!("{letters} AS sibling WHERE {HAS_KEY} AND sibling.id <> letter.id"),
            format!("{messages} AS own WHERE {HAS_KEY} AND {IS_TRACE}"),
            format!("{messages} AS queued WHERE {IS_REPLAY_OF_LETTER}"),
            format!("{steps} AS step WHERE {HAS_KEY}"),
        ]
        .map(|rows| format!("(SELECT 1 FROM {rows} LIMIT 1) IS NULL"));
        let select = Query::<Db>::new(format!(
            "SELECT id FROM {letters} AS letter WHERE {} AND {}",
            has_id(entries.iter().map(|it| it.id.0)),
            none_of.join(" AND ")
        ));
        let rows = select.uncached().all(self.conn).await?;
        rows.iter().map(|row| row.integer(0)).collect()
    }

    /// Returns one of these dead letters whose replay waits or runs, and the row of that replay.
    pub(crate) async fn queued_replay(
        &mut self,
        entries: &[DeadLetterEntry],
    ) -> sqlx::Result<Option<(i64, i64)>> {
        const HAS_KEY: &str =
            "queued.message_id = letter.message_id AND queued.consumer_name = letter.consumer_name";
        let was_replayed =
            |it: &&DeadLetterEntry| (it.replays > 0 || !it.is_open()) && it.discarded_at.is_none();
        let (mut keeps_id, reads_id): (Vec<_>, Vec<_>) = (entries.iter().filter(was_replayed))
            .partition(|it| ClaimKey::of_dead_letter(it).is_some() && !it.failed_for_taken_id());
        // An open dead letter blocks a replay that has kept its id. Any other replay still runs after a copy, or another
        // recipient, has reopened its dead letter.
        keeps_id.retain(|it| !it.is_open());
        // Once such a replay has its id, only its content links it to the dead letter. No index finds that.
        let has_content = format!(
            "({IS_REPLAY_OF_LETTER}) OR (queued.source = letter.source AND queued.headers = letter.headers \
             AND queued.payload = letter.payload)"
        );
        let letters = &self.tables.dead_letters;
        for (entries, is_replay) in [(keeps_id, HAS_KEY), (reads_id, &*has_content)] {
            if entries.is_empty() {
                continue;
            }
            let select = Query::<Db>::new(format!(
                "SELECT letter.id, queued.id FROM {letters} AS letter JOIN {} AS queued ON {is_replay} \
                 WHERE letter.id IN ({}) AND queued.{IS_OPEN} LIMIT 1",
                self.table,
                id_list(entries.iter().map(|it| it.id.0)),
            ));
            if let Some(row) = select.uncached().optional(self.conn).await? {
                return Ok(Some((row.integer(0)?, row.integer(1)?)));
            }
        }
        Ok(None)
    }

    async fn traces_under(
        &mut self,
        key: ClaimKey<'_>,
        entry: &DeadLetterEntry,
        has_new_claim: bool,
    ) -> sqlx::Result<Traces> {
        let (tables, id) = (self.tables, entry.id.0);
        let letters = DeadLetterRows::<Db>::new(self.conn, self.statements);
        let mut traces = Traces {
            blocked_by: letters.other_blocking(key, id).await?,
            ..Traces::default()
        };
        let columns = "payload_hash, message_type, rerun";
        let claim = match has_new_claim {
            true => None,
            false => claim::select::<Db>(self.conn, tables, key, columns).await?,
        };
        let select = format!(
            "SELECT payload, message_type, status FROM {} WHERE {BY_KEY} AND {IS_TRACE}",
            self.table
        );
        let mut row = key
            .query::<Db>(select)
            .uncached()
            .optional(self.conn)
            .await?;
        traces.was_passed = row
            .take_if(|it| matches!(MessageStatus::read(it), Ok(Some(Dead))))
            .is_some();
        let steps = format!("SELECT payload_hash FROM {} WHERE {BY_KEY}", tables.steps);
        let steps = key.query::<Db>(steps).uncached().all(self.conn).await?;
        // Most dead letters have nothing to be compared with, so their payloads are not read.
        if claim.is_none() && row.is_none() && steps.is_empty() {
            return Ok(traces);
        }
        let letters = DeadLetterRows::<Db>::new(self.conn, self.statements);
        let Some(letter) = letters.read(id).await? else {
            return Ok(traces);
        };
        let hash = PayloadHash::of(&letter.payload);
        let message = Received::stored(letter.payload, entry.message_type.as_deref());
        // A step records no type, so its hash tells two messages apart only if their payloads differ.
        let mut has_unique_hash = false;
        if let Some(found) = claim {
            let claim = ExistingClaim::read(&found)?;
            has_unique_hash = hash.differs_from(claim.payload_hash.as_deref());
            traces.claim = Some(Whose::of(claim.difference(message.content())));
            traces.has_applied_rerun =
                entry.rerun.is_some() && found.optional_text("rerun")? == entry.rerun;
        }
        if let Some(row) = row {
            let whose = Some(Whose::of(message.content().difference_from_row(&row)?));
            match MessageStatus::read(&row)? {
                Some(Done) => traces.done = whose,
                _ => traces.waiting = whose,
            }
        }
        for step in steps {
            // Only a result has a hash.
            let of_step = step.optional_bytes(0)?;
            let is_other = hash.differs_from(of_step.as_deref());
            traces.may_have_own_step |= !is_other;
            traces.may_have_other_step |= is_other || of_step.is_none() || !has_unique_hash;
        }
        Ok(traces)
    }
}
