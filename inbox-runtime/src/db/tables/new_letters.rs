//! Writes a message to the dead letters: as a new entry, or into the one that it already has.

use std::collections::HashSet;
use std::slice;

use super::attempts::AttemptRows;
use super::claim::{BY_KEY, ClaimKey};
use super::dead_letters::{DeadLetterRows, check_written};
use crate::db::driver::dialect::{Dialect, has_id, list};
use crate::db::driver::query::{Query, all_rows};
use crate::db::values::content::Content;
use crate::db::values::dead_letter::{
    DeadLetter, DeadLetterReason, ExistingEntry, cause, entry_key_of,
};
use crate::db::values::failure_text::storable_id;
use crate::db::values::letter_status::{
    IS_BLOCKING, IS_CLOSED_LETTER, IS_IN_FORCE, IS_OPEN_LETTER,
};

impl<Db: Dialect> DeadLetterRows<'_, Db> {
    /// Stores a dead letter. `existing` controls how an existing entry is updated.
    pub(crate) async fn store(
        mut self,
        letter: &DeadLetter<'_>,
        existing: ExistingEntry,
    ) -> sqlx::Result<()> {
        // The claim keeps the first message's hash, but the copies of a forced collision must not reopen its entry.
        if letter.reason == DeadLetterReason::Collision && letter.rerun.is_none() {
            let forced = Query::<Db>::new(format!(
                "SELECT id FROM {} WHERE entry_key = $1 AND replayed_at IS NOT NULL AND rerun IS NOT NULL",
                self.table
            ));
            if forced
                .bytes(&letter.entry_key())
                .optional(self.conn)
                .await?
                .is_some()
            {
                return Ok(());
            }
        }
        let may_reopen = &self.may_reopen();
        let reopens = match existing {
            ExistingEntry::Reopen => may_reopen,
            ExistingEntry::Leave => &format!("{}.{IS_CLOSED_LETTER}", self.table),
        };
        let stored = self.upsert(slice::from_ref(letter), reopens).await?;
        // Unless that is why nothing was written, acknowledging the message would lose it.
        if existing == ExistingEntry::Reopen && stored == 0 {
            let kept = Query::<Db>::new(format!(
                "SELECT id FROM {} WHERE entry_key = $1 AND NOT {may_reopen}",
                self.table
            ));
            kept.bytes(&letter.entry_key())
                .uncached()
                .one(self.conn)
                .await?;
        }
        if let Some((consumer, id)) = letter.key() {
            let this = DeadLetterRows::<Db>::new(self.conn, self.statements);
            let (key, content) = (ClaimKey::new(consumer, id), letter.content);
            this.take_copy(key, letter.source, content, false).await?;
        }
        // A replay needs the message's full age, to tell whether the claim of a copy may have expired.
        if let Some(waited_in) = letter.waited_in {
            let messages = &self.tables.messages;
            let since = format!(
                "(SELECT delayed_since FROM {messages} WHERE id = {})",
                waited_in.row
            );
            let entry = has_entry::<Db>(self.conn, self.table, letter).await?;
            let update = Query::<Db>::new(format!(
                "UPDATE {} SET first_failed_at = {since} WHERE {entry} AND first_failed_at > {since}",
                self.table
            ));
            update.uncached().execute(self.conn).await?;
        }
        self.touch_attempts(slice::from_ref(letter)).await
    }

    /// Returns for each letter whether it has a valid id, under which there is no entry yet. Nearly all are such.
    pub(in crate::db) async fn are_first(
        self,
        letters: &[DeadLetter<'_>],
    ) -> sqlx::Result<Vec<bool>> {
        let ids = Vec::from_iter(letters.iter().map(|it| Some(it.key()?.1.encoded())));
        let (table, wanted) = (
            self.table,
            list(ids.iter().flatten(), |id| Db::text_literal(id)),
        );
        let select =
            format!("SELECT DISTINCT message_id FROM {table} WHERE message_id IN ({wanted})");
        let known = all_rows::<Db>(self.conn, select).await?;
        let known = known
            .iter()
            .map(|row| row.text(0))
            .collect::<sqlx::Result<HashSet<_>>>()?;
        Ok(ids
            .iter()
            .map(|id| id.is_some_and(|id| !known.contains(id)))
            .collect())
    }

    /// Stores letters that [are the first](Self::are_first) under their distinct ids, in order.
    pub(in crate::db) async fn store_first(
        mut self,
        letters: &[DeadLetter<'_>],
    ) -> sqlx::Result<()> {
        let stored = self.upsert(letters, &self.may_reopen()).await?;
        // MySQL counts a row twice if another transaction has just inserted it.
        check_written((stored >= letters.len() as u64).into())?;
        self.touch_attempts(letters).await
    }

    /// Returns the condition that a new failure may replace an entry.
    ///
    /// A later version's status or reason may say that the message has had an effect. If a copy replaced it with
    /// `unknown_type`, for example, a replay would no longer need force.
    fn may_reopen(&self) -> String {
        format!(
            "({0}.{IS_CLOSED_LETTER} OR ({0}.{IS_OPEN_LETTER} AND {0}.reason IN ({1})))",
            self.table,
            list(DeadLetterReason::ALL, |reason| format!("'{reason}'"))
        )
    }

    /// Writes letters with distinct entry keys, and returns the number of affected rows.
    async fn upsert(&mut self, letters: &[DeadLetter<'_>], reopens: &str) -> sqlx::Result<u64> {
        const PARAMETERS: usize = 17;
        let sql = Db::sql(self.statements);
        let rows = list(0..letters.len(), |row| {
            let parameter = |column| format!("${}", PARAMETERS * row + column);
            sql.letter_row.fill(&[
                ("parameters", &list(1..PARAMETERS, parameter)),
                ("created_at", &parameter(PARAMETERS)),
                ("id", &parameter(1)),
                ("consumer", &parameter(2)),
            ])
        });
        let owned = Vec::from_iter(letters.iter().map(|letter| {
            let id = letter.id.map(|id| storable_id(id.encoded()));
            (
                id,
                letter.content.columns(letter.source),
                letter.entry_key(),
                cause::id(letter),
            )
        }));
        let mut insert = Query::<Db>::new(
            sql.dead_letter
                .fill(&[("rows", &rows), ("reopens", reopens)]),
        );
        for (letter, (id, columns, entry_key, cause)) in letters.iter().zip(&owned) {
            insert = insert
                .id(id.as_deref())
                .id(letter.consumer)
                .content(columns)
                .bytes(entry_key)
                .text(letter.handler)
                .text(letter.reason.as_str())
                .failure(letter.text)
                .integer(i32::try_from(letter.attempts).unwrap_or(i32::MAX))
                .text(letter.recipients)
                .id(letter.tenant)
                .id(cause.as_str())
                .text(letter.rerun)
                .time(letter.created_at);
        }
        if letters.len() > 1 {
            insert = insert.uncached();
        }
        insert
            .execute(self.conn)
            .await
            .map_err(Db::explain_sequence_error)
    }

    /// Writes the attempts rows of letters that can occur without a counted failure, so that a copy whose snapshot is
    /// too old to see the dead letter gets a serialization conflict.
    async fn touch_attempts(&mut self, letters: &[DeadLetter<'_>]) -> sqlx::Result<()> {
        use DeadLetterReason::{AttemptsExhausted, Blocked, Canceled};
        let uncounted = letters
            .iter()
            .filter(|it| matches!(it.reason, AttemptsExhausted | Blocked | Canceled));
        let keys =
            Vec::from_iter(uncounted.filter_map(|it| Some(ClaimKey::new(it.consumer?, it.id?))));
        AttemptRows::<Db>::new(self.conn, self.statements)
            .touch(&keys)
            .await
    }

    /// Gives the open entry of a message its latest copy, if that comes from another source. The first source may have
    /// been renamed, and a replay would then wait for it.
    ///
    /// With `retries_vary`, any payload is a copy of the entry that blocks the message.
    pub(crate) async fn take_copy(
        self,
        key: ClaimKey<'_>,
        source: &str,
        content: Content<'_>,
        retries_vary: bool,
    ) -> sqlx::Result<()> {
        let (table, payload) = (self.table, &content.original.payload);
        let select = key.query::<Db>(format!(
            "SELECT id, payload, message_type FROM {} WHERE {IS_OPEN_LETTER} AND source <> $4 \
             AND (NOT {retries_vary} OR {IS_BLOCKING}) ORDER BY id",
            self.comparable("id, payload, message_type, source", IS_IN_FORCE)
        ));
        let entry_key = entry_key_of(key.consumer, key.message_id, content);
        let select = select.bytes(&entry_key).text(source).uncached();
        let (message_type, mut found) = (content.message_type(), None);
        for row in select.all(self.conn).await? {
            let is_copy = row.payload(1)? == *payload || (retries_vary && found.is_none());
            if is_copy && row.optional_text(2)?.as_deref() == message_type.as_deref() {
                found = Some(row.integer::<i64>(0)?);
            }
        }
        let Some(id) = found else {
            return Ok(());
        };
        // The headers say how the source read the payload, so all three belong together.
        let update = Query::<Db>::new(format!(
            "UPDATE {table} SET source = $1, message_type = $2, headers = $3, payload = $4, \
             caused_by = COALESCE($5, caused_by) WHERE id = {id} AND {IS_OPEN_LETTER}"
        ));
        let columns = content.columns(source);
        let update = update.content(&columns).uncached();
        update.execute(self.conn).await.map(drop)
    }

    /// Records that the dead-letter hook runs in this transaction, which has claimed the message and stored `letter`.
    /// Returns `false` if the hook has already committed for this message.
    pub(crate) async fn mark_hook(
        self,
        key: ClaimKey<'_>,
        letter: &DeadLetter<'_>,
    ) -> sqlx::Result<bool> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let select = format!("SELECT id FROM {table} WHERE {BY_KEY} AND hook_ran_at IS NOT NULL");
        if key.query::<Db>(select).optional(self.conn).await?.is_some() {
            return Ok(false);
        }
        let entry = has_entry::<Db>(self.conn, table, letter).await?;
        let update = Query::<Db>::new(format!(
            "UPDATE {table} SET hook_ran_at = {now} WHERE {entry}"
        ));
        check_written(update.uncached().execute(self.conn).await?).and(Ok(true))
    }
}

/// Returns the condition for the entry of `letter`, by its id.
///
/// At REPEATABLE READ, MariaDB locks the gap before an entry that is updated by its key. Other dead letters would then
/// wait for this one's hook.
async fn has_entry<Db: Dialect>(
    conn: &mut Db::Connection,
    table: &str,
    letter: &DeadLetter<'_>,
) -> sqlx::Result<String> {
    let entry_key = letter.entry_key();
    let select = Query::<Db>::new(format!("SELECT id FROM {table} WHERE entry_key = $1"));
    let row = select.bytes(&entry_key).uncached().optional(conn).await?;
    Ok(has_id(row.map(|row| row.integer(0)).transpose()?))
}
