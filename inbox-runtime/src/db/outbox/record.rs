//! Writes what became of the messages of a round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::rows::OutboxRows;
use super::take::{Marked, Round};
use crate::db::dead_letter::FailureText;
use crate::db::dialect::{Dialect, has_id};
use crate::db::driver::{Query, changed};

/// What an attempt to send a message came to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// The broker has confirmed it.
    Sent,
    /// Its destination has not answered yet. That is no failure, but it holds its key.
    Postponed {
        /// When it is due.
        after: Duration,
    },
    /// It is tried again, and holds its key until then.
    Retry {
        /// What was answered.
        failure: FailureText,
        /// When.
        after: Duration,
        /// Whether the broker knew no place for it.
        is_unroutable: bool,
    },
    /// It is set aside.
    Dead {
        /// Why.
        failure: FailureText,
        /// Whether the later messages of its key wait for it.
        holds_key: bool,
    },
}

impl Fate {
    /// The assignments, and the value of `$1` in them.
    fn changes<Db: Dialect>(&self) -> (String, Option<&FailureText>) {
        const FAILED: &str = "attempts = attempts + 1, failure = $1";
        let now = Db::CURRENT_TIME;
        // A delay is no lag. That comes first, because MySQL assigns from left to right.
        let waiting = |after: &Duration| {
            format!(
                "created_at = CASE WHEN status = 'delayed' THEN next_attempt_at ELSE created_at END, \
                 status = 'waiting', held_key = ordering_key, next_attempt_at = {}",
                Db::now_plus(&after.as_micros().to_string())
            )
        };
        match self {
            Self::Sent => (
                format!(
                    "status = 'sent', sent_at = {now}, held_key = NULL, next_attempt_at = NULL"
                ),
                None,
            ),
            Self::Postponed { after } => (waiting(after), None),
            Self::Retry {
                failure,
                after,
                is_unroutable,
            } => (
                format!(
                    "{}, {FAILED}, \
                     unroutable_since = CASE WHEN {is_unroutable} THEN COALESCE(unroutable_since, {now}) END",
                    waiting(after),
                ),
                Some(failure),
            ),
            Self::Dead { failure, holds_key } => (
                format!(
                    "status = 'dead', {FAILED}, held_key = CASE WHEN {holds_key} THEN ordering_key END, \
                     next_attempt_at = NULL, unroutable_since = NULL"
                ),
                Some(failure),
            ),
        }
    }
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Marks all rows of a round as sent while they are on their way, so that database and broker work at the same time.
    ///
    /// Nobody sees that before the commit, and [`record`](Self::record) takes it back unless all were confirmed.
    pub async fn mark_ahead(&mut self, round: &mut Round, rows: Vec<i64>) -> sqlx::Result<()> {
        changed::<Db>(self.conn, "SAVEPOINT unmarked".to_owned()).await?;
        round.marked_ahead = Some(self.mark_outside_lines(rows).await?);
        Ok(())
    }

    /// Writes the fates of the rows that were tried. Returns whether that has made other rows due.
    pub async fn record(&mut self, round: &Round, fates: &[(i64, Fate)]) -> sqlx::Result<bool> {
        let is_all = self.mark_sent(round, fates).await?.done == fates.len();
        let fates = if is_all { &[] } else { fates };
        let mut keys = self.held_keys(fates).await?;
        keys.extend(round.lines.iter().cloned());
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for (row, fate) in fates {
            alike.entry(fate).or_default().push(*row);
        }
        for (fate, rows) in alike {
            let ((changes, failure), rows) = (fate.changes::<Db>(), unsent(rows));
            let Some(failure) = failure else {
                self.update(&changes, &rows).await?;
                continue;
            };
            let update = format!("UPDATE {} SET {changes} WHERE {rows}", self.table);
            let update = Query::<Db>::new(update).text(failure.as_str()).uncached();
            update.execute(self.conn).await?;
        }
        if !round.behind.is_empty() {
            let lined_up = "status = 'waiting', held_key = ordering_key, next_attempt_at = NULL";
            self.update(lined_up, &unsent(round.behind.clone())).await?;
        }
        self.advance(&Vec::from_iter(keys.iter().map(String::as_str)))
            .await
    }

    /// Leaves those that stand in lines. Most rounds have no other rows, and so need not ask for lines.
    async fn mark_sent(&mut self, round: &Round, fates: &[(i64, Fate)]) -> sqlx::Result<Marked> {
        let sent = fates.iter().filter(|(_, fate)| *fate == Fate::Sent);
        let sent = Vec::from_iter(sent.map(|(row, _)| *row));
        if let Some(marked) = round.marked_ahead {
            if marked.wanted == sent.len() {
                return Ok(marked);
            }
            changed::<Db>(self.conn, "ROLLBACK TO SAVEPOINT unmarked".to_owned()).await?;
        }
        self.mark_outside_lines(sent).await
    }

    async fn mark_outside_lines(&mut self, rows: Vec<i64>) -> sqlx::Result<Marked> {
        let wanted = rows.len();
        // No index serves `length`: see `unsent`.
        let rows = format!("{} AND length(held_key) IS NULL", unsent(rows));
        let done = self.update(&Fate::Sent.changes::<Db>().0, &rows).await?;
        Ok(Marked { wanted, done })
    }

    /// The lines that these rows stand in now. That may be news: an answer can be late, and another relay quicker.
    async fn held_keys(&mut self, fates: &[(i64, Fate)]) -> sqlx::Result<BTreeSet<String>> {
        if fates.is_empty() {
            return Ok(BTreeSet::new());
        }
        let rows = has_id(fates.iter().map(|(row, _)| *row));
        let select = format!("SELECT held_key FROM {} WHERE {rows}", self.table);
        let rows = Query::<Db>::new(select).uncached().all(self.conn).await?;
        rows.iter()
            .filter_map(|row| row.optional_text(0).transpose())
            .collect()
    }
}

/// These rows, unless another relay has sent them meanwhile. No index serves that, so none leads to rows of writers.
pub(super) fn unsent(rows: Vec<i64>) -> String {
    format!("{} AND COALESCE(status, '') <> 'sent'", has_id(rows))
}
