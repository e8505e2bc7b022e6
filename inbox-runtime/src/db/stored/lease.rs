//! A lease gives a row to one process until `next_attempt_at`. Only its token renews, ends or releases it.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use inbox_core::{Envelope, InvalidDocument};

use super::order::Aggregate;
use super::rows::{AT_ONCE, StoredRows};
use crate::db::dialect::{Dialect, has_id, list};
use crate::db::driver::{Query, Row, run};
use crate::db::lock::lock;
use crate::db::session::Sessions;

/// The assignments that leave nothing of a lease.
const RELEASED: &str =
    "status = 'pending', claimed_at = NULL, claimed_by = NULL, claim_token = NULL";

/// The assignment that gives a row its old place among those that are due.
const OLD_PLACE: &str = "next_attempt_at = CASE WHEN stored_at < next_attempt_at THEN stored_at ELSE next_attempt_at END";

/// What is leased, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct LeaseTerms<'a> {
    /// The text that begins the transaction.
    pub begin: &'a str,
    /// Whose messages; `""` stands for those that go to whoever takes their type.
    pub consumer: &'a str,
    /// Who leases them, for people who look at the table.
    pub worker: &'a str,
    /// After what time the lease runs out.
    pub duration: Duration,
    /// How many at most.
    pub most: usize,
}

/// A lease of one message. Displays as its token, which no other lease of any row has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The row.
    pub row: i64,
    nonce: Nonce,
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.nonce, self.row)
    }
}

/// The random part of a token. With the longest id it fills the column's 32 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::db) struct Nonce(u64);

impl Nonce {
    pub(in crate::db) fn new() -> Self {
        Self(fastrand::u64(..1 << 48))
    }
}

impl fmt::Display for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}-", self.0)
    }
}

/// How a stored message ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It was processed.
    Done,
    /// It is a dead letter.
    Dead,
    /// It is a dead letter, and its aggregate waits for it.
    Stopped,
}

impl Ending {
    /// The assignments. The head of an aggregate keeps `claimed_at`: see [`order`](super::order).
    pub(in crate::db) fn changes<Db: Dialect>(self) -> String {
        let now = Db::CURRENT_TIME;
        let status = match self {
            Self::Done => "done",
            Self::Dead => "dead",
            Self::Stopped => "stopped",
        };
        format!(
            "status = '{status}', next_attempt_at = {now}, claimed_by = NULL, claim_token = NULL, \
             claimed_at = CASE WHEN ordering_key IS NOT NULL AND {passes_on} THEN claimed_at END, \
             done_at = CASE WHEN ordering_key IS NULL AND {is_done} THEN {now} END",
            passes_on = self != Self::Stopped,
            is_done = self == Self::Done,
        )
    }
}

/// A message leased to one process.
pub struct LeasedMessage {
    /// Its lease.
    pub lease: Lease,
    /// The id under which its consumer claims it.
    pub message_id: String,
    /// The source that delivered it first.
    pub source: String,
    /// The message; an error when somebody changed what was stored.
    pub envelope: Result<Envelope, InvalidDocument>,
    /// Its payload as stored.
    pub payload: Bytes,
    /// The aggregate whose head it is.
    pub aggregate: Option<Aggregate>,
    /// The time since it was stored on receipt; `None` if it was parked after a failure.
    pub age: Option<Duration>,
    /// How many earlier leases ran out. Under each an attempt may have begun.
    pub lost_leases: u32,
    /// The time since it was parked, released or replayed; `None` if it never was.
    pub waited: Option<Duration>,
}

impl LeasedMessage {
    /// Of a row without a consumer: the one that it is for all the same, because its dead letter had no usable id.
    #[must_use]
    pub fn only_for(&self) -> Option<&str> {
        self.message_id.splitn(3, ':').nth(2)
    }

    /// The columns that [`read`](Self::read) expects; `text` says how a column of text is selected.
    pub(in crate::db) fn columns<Db: Dialect>(text: impl FnMut(&str) -> String) -> String {
        format!(
            "id, {texts}, payload, ({now}) - ({received}), lost_leases, ({now}) - ({since})",
            texts = list(["message_id", "source", "headers", "ordering_key"], text),
            now = Db::epoch_microseconds(Db::CURRENT_TIME),
            received = Db::epoch_microseconds("received_at"),
            since = Db::epoch_microseconds("NULLIF(stored_at, received_at)"),
        )
    }

    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>, nonce: Nonce) -> sqlx::Result<Self> {
        let payload = Bytes::from(row.bytes(5)?);
        let time = |microseconds: i64| Duration::from_micros(microseconds.max(0).unsigned_abs());
        Ok(Self {
            lease: Lease {
                row: row.integer(0)?,
                nonce,
            },
            message_id: row.text(1)?,
            source: row.text(2)?,
            envelope: Envelope::from_document(&row.text(3)?, payload.clone()),
            aggregate: row.optional_text(4)?.as_deref().map(Aggregate::new),
            payload,
            age: row.optional_integer(6)?.map(time),
            lost_leases: row.integer(7)?,
            waited: row.optional_integer(8)?.map(time),
        })
    }
}

impl fmt::Debug for LeasedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeasedMessage")
            .field("lease", &self.lease)
            .field("message_id", &self.message_id)
            .field("source", &self.source)
            .field("envelope", &self.envelope)
            .finish_non_exhaustive()
    }
}

/// How a database leases.
pub trait Leasing: Sessions {
    /// Leases the messages that have been due longest, in a transaction of its own.
    fn lease(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        terms: &LeaseTerms<'_>,
    ) -> impl Future<Output = sqlx::Result<Vec<LeasedMessage>>> + Send {
        async move {
            let (table, nonce) = (&Self::table_names(statements).messages, Nonce::new());
            Self::begin(conn, statements, state, terms.begin).await?;
            let columns = LeasedMessage::columns::<Self>(str::to_owned);
            let select = Query::<Self>::new(select_due::<Self>(&columns, table));
            let rows = select
                .id(terms.consumer)
                .integer(terms.most)
                .all(conn)
                .await?;
            let leased = rows.iter().map(|row| LeasedMessage::read(row, nonce));
            let leased = leased.collect::<sqlx::Result<Vec<_>>>()?;
            if !leased.is_empty() {
                let chosen = has_id(leased.iter().map(|message| message.lease.row));
                let changes = leased_by::<Self>("$1", &format!("'{nonce}'"), "$2");
                let update =
                    Query::<Self>::new(format!("UPDATE {table} SET {changes} WHERE {chosen}"));
                let update = update
                    .text(terms.worker)
                    .integer(terms.duration.as_micros());
                update.uncached().execute(conn).await?;
            }
            Self::commit(conn, statements, state).await?;
            Ok(leased)
        }
    }
}

/// Selects and locks at most `$2` due messages of the consumer `$1`.
pub(in crate::db) fn select_due<Db: Dialect>(columns: &str, table: &str) -> String {
    format!(
        "SELECT {columns} FROM {table} WHERE status = 'pending' AND consumer_name = $1 AND {} \
         ORDER BY next_attempt_at, id LIMIT $2 {}",
        is_due::<Db>(),
        Db::SKIP_LOCKED,
    )
}

/// The assignments that lease a row for so many microseconds.
pub(in crate::db) fn leased_by<Db: Dialect>(
    worker: &str,
    nonce: &str,
    microseconds: &str,
) -> String {
    let until = leased_for::<Db>(microseconds);
    format!(
        "status = 'processing', claimed_by = {worker}, claim_token = concat({nonce}, id), {until}"
    )
}

fn leased_for<Db: Dialect>(microseconds: &str) -> String {
    let (now, until) = (Db::CURRENT_TIME, Db::now_plus(microseconds));
    format!("claimed_at = {now}, next_attempt_at = {until}")
}

/// The condition that a pending row may be leased, and that the lease of a leased one has run out.
pub(super) fn is_due<Db: Dialect>() -> String {
    Db::has_come("next_attempt_at", Db::CURRENT_TIME)
}

/// The condition for the rows that still have these leases.
fn are_held(leases: &[Lease]) -> String {
    let tokens = list(leases, |lease| format!("'{lease}'"));
    format!(
        "{} AND claim_token IN ({tokens})",
        has_id(leases.iter().map(|lease| lease.row))
    )
}

/// In a worker's transaction, which must be rolled back after `false`: a lease was lost.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// Locks a row, so that its lease can neither be lost nor renewed until the transaction ends.
    pub async fn hold(&mut self, lease: Lease) -> sqlx::Result<bool> {
        let held = format!("{} {}", are_held(&[lease]), Db::FOR_UPDATE);
        Ok(!self.ids(&held).await?.is_empty())
    }

    /// Ends stored messages.
    pub async fn end(&mut self, leases: &[Lease], ending: Ending) -> sqlx::Result<bool> {
        if leases.is_empty() {
            return Ok(true);
        }
        let update = format!("UPDATE {} SET {}", self.table, ending.changes::<Db>());
        let each = leases.iter().map(|lease| are_held(&[*lease]));
        Ok(self.one_by_one(&update, each).await? == leases.len())
    }
}

/// For all the workers of a process. Rows that somebody has locked are passed over.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// The rows that still have these leases.
    pub async fn still_held(&mut self, leases: &[Lease]) -> sqlx::Result<Vec<i64>> {
        self.ids(&are_held(leases)).await
    }

    /// Lets leases last for `duration` from now.
    pub async fn renew(&mut self, leases: &[Lease], duration: Duration) -> sqlx::Result<()> {
        let changes = leased_for::<Db>(&duration.as_micros().to_string());
        self.update_unlocked(&changes, &are_held(leases))
            .await
            .map(drop)
    }

    /// Ends leases: the messages are due again after `delay`, or get their old places.
    pub async fn release(&mut self, leases: &[Lease], delay: Option<Duration>) -> sqlx::Result<()> {
        let changes = match delay.map(|delay| Db::now_plus(&delay.as_micros().to_string())) {
            Some(due) => format!(
                "{RELEASED}, stored_at = {}, next_attempt_at = {due}",
                Db::CURRENT_TIME
            ),
            None => format!("{RELEASED}, {OLD_PLACE}"),
        };
        self.update_unlocked(&changes, &are_held(leases))
            .await
            .map(drop)
    }

    /// Marks stored messages as done whose claims are committed.
    pub async fn mark_done(&mut self, leases: &[Lease]) -> sqlx::Result<()> {
        self.update_unlocked(&Ending::Done.changes::<Db>(), &are_held(leases))
            .await
            .map(drop)
    }

    /// Deletes parked messages that are finished.
    pub async fn remove(&mut self, leases: &[Lease]) -> sqlx::Result<()> {
        let unlocked = self
            .ids(&format!("{} {}", are_held(leases), Db::SKIP_LOCKED))
            .await?;
        let each = unlocked.into_iter().map(|id| has_id([id]));
        self.one_by_one(&format!("DELETE FROM {}", self.table), each)
            .await
            .map(drop)
    }

    /// Releases leases of any consumer that have run out, a thousand at most, and returns how many. Their messages get
    /// their old places among those that are due. One process does this at a time.
    pub async fn reap(&mut self) -> sqlx::Result<usize> {
        lock::<Db>(self.conn, self.statements, "reaper").await?;
        // Without statistics, nearly every row is taken for leased.
        if !Db::BY_INDEX.is_empty() {
            run::<Db>(self.conn, Db::BY_INDEX.join("; ")).await?;
        }
        let stale = format!(
            "status = 'processing' AND claimed_at IS NOT NULL AND {} ORDER BY claimed_at LIMIT {AT_ONCE} {}",
            is_due::<Db>(),
            Db::SKIP_LOCKED,
        );
        let stale = has_id(self.ids(&stale).await?);
        let changes = format!("{RELEASED}, lost_leases = lost_leases + 1, {OLD_PLACE}");
        self.update(&changes, &stale).await
    }
}
