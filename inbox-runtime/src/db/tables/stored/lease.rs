//! A lease gives a row to one process until `next_attempt_at`. Renewing, ending or releasing it requires its token.

use std::fmt;
use std::time::Duration;

use super::key::StoredKey;
use super::kind::RowKind;
use super::park::Delay;
use super::rows::StoredRows;
use super::subscriptions::Subscriptions;
use crate::db::driver::begin::Begin;
use crate::db::driver::dialect::{Dialect, has_id, list};
use crate::db::driver::lock::lock;
use crate::db::driver::query::{Query, Row, one_by_one, run};
use crate::db::tables::position::Position;
use crate::db::values::content::Received;
use crate::db::values::failure_text::FailureText;
use crate::db::values::status::MessageStatus::{self, Pending, Processing};

/// How many expired leases, and how many finished heads, the reaper takes at a time.
pub(crate) const REAPER_BATCH_SIZE: usize = 1000;

/// Returns the assignments that clear a lease.
pub(in crate::db) fn released() -> String {
    format!("status = {Pending}, claimed_at = NULL, claimed_by = NULL, claim_token = NULL")
}

/// Returns the assignment that restores a leased row's original position among the due rows.
///
/// The row was due when it was leased, so it stays due even if the clock has been set back since.
fn old_place<Db: Dialect>() -> String {
    let now = Db::CURRENT_TIME;
    format!("next_attempt_at = CASE WHEN stored_at < {now} THEN stored_at ELSE {now} END")
}

/// A head that has ended, and whose ordering key must still be advanced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FinishedHead {
    pub(crate) row: i64,
    pub(crate) ordering_key: StoredKey,
}

/// The parameters of a request for leases.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseTerms<'a> {
    /// The options of the transaction.
    pub(crate) begin: &'a Begin,
    pub(crate) subscriptions: &'a Subscriptions,
    /// The heads whose ordering keys are advanced first, even if `limit` is zero.
    pub(crate) finished: &'a [FinishedHead],
    /// Where the last lease ended. New heads are placed after it.
    pub(crate) reached: Position,
    /// The name of the leasing process, for display only.
    pub(crate) worker: &'a str,
    pub(crate) duration: Duration,
    pub(crate) nonce: Nonce,
    /// Whether to lease retries, replays and reruns, or new messages.
    pub(crate) is_retry: bool,
    pub(crate) limit: usize,
    /// Where the scan for due rows starts. SQLite ignores it, because it keeps no old index entries.
    pub(crate) from: Position,
}

/// The lease of one message. Displays as its token, which is unique across all rows and leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The row id.
    pub row: i64,
    nonce: Nonce,
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.nonce, self.row)
    }
}

/// The random part of a token. Together with the longest row id, it fills the column's 32 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Nonce(u64);

impl Nonce {
    pub(crate) fn new() -> Self {
        Self(fastrand::u64(..1 << 48))
    }
}

impl fmt::Display for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}-", self.0)
    }
}

/// A row as it was when it was leased.
pub(crate) struct LeasedRow {
    pub(crate) consumer: String,
    pub(crate) kind: RowKind,
    pub(crate) lease: Lease,
    /// Whether the row was leased as a retry or a replay.
    pub(crate) is_retry: bool,
    /// The number of earlier leases that expired. An attempt may have started under each.
    pub(crate) lost_leases: u32,
    /// Whether the attempts table had a row for the message, perhaps from its time as an inline one.
    has_attempts: bool,
    /// The time since the message was last parked, released or replayed, if it ever was.
    pub(crate) waited: Option<Duration>,
    /// The time since it was written, or since its last deliberate wait ended.
    pub(crate) age: Duration,
}

impl LeasedRow {
    /// Returns `true` for a stored message that has neither failed nor been queued again.
    pub(crate) fn is_untried(&self) -> bool {
        matches!(&self.kind, RowKind::Stored(it) if it.rerun.is_none())
            && !(self.is_retry || self.has_attempts)
    }
}

/// A leased row with its message.
pub(crate) struct LeasedMessage {
    pub(crate) row: LeasedRow,
    /// The source that first delivered the message.
    pub(crate) source: String,
    pub(crate) received: Received,
    /// Set if its stored headers are corrupted, so that `received` has only its id and its payload.
    pub(crate) problem: Option<String>,
    /// Its position among the due rows, or an earlier position if the statement does not return the due time.
    pub(crate) position: Position,
}

impl LeasedMessage {
    /// Reads a row of the `lease` statement, or the `leased_columns`.
    pub(in crate::db) fn read<Db: Dialect>(
        row: &Row<Db>,
        consumer: &str,
        is_retry: bool,
        nonce: Nonce,
    ) -> sqlx::Result<Self> {
        let (id, kind) = (row.integer(0)?, RowKind::read(row)?);
        let (mut received, problem) = Received::read(row.headers(2)?, row.payload(3)?);
        if problem.is_some() {
            received.original.id = kind.identified().map(|it| it.id().id().to_owned());
        }
        let is_routed = !matches!(kind, RowKind::Unrouted(..));
        received.recorded_type = row.optional_text(4)?.filter(|_| is_routed).map(Box::from);
        received.caused_by = row.optional_text(5)?.map(Box::from);
        Ok(Self {
            row: LeasedRow {
                consumer: consumer.to_owned(),
                kind,
                lease: Lease { row: id, nonce },
                is_retry,
                lost_leases: row.integer(6)?,
                has_attempts: row.optional_integer(10)?.is_some(),
                waited: row.optional_age(7)?,
                age: row.age(9)?,
            },
            source: row.text(1)?,
            received,
            problem: problem.map(|error| format!("{error}; row {id}")),
            position: Position::new(row.optional_as(8)?.unwrap_or(0), id),
        })
    }
}

/// Returns the condition that a pending row may be leased.
pub(super) fn is_due<Db: Dialect>() -> String {
    Db::is_reached("next_attempt_at", Db::CURRENT_TIME)
}

/// Returns the condition that a lease has expired, or starts over a minute from now because the clock was set back.
pub(super) fn is_expired<Db: Dialect>() -> String {
    format!(
        "({} OR claimed_at > {})",
        is_due::<Db>(),
        Db::now_plus("60000000")
    )
}

/// Returns the condition for the rows that still have these leases.
fn have_leases(leases: &[Lease]) -> String {
    let rows = has_id(leases.iter().map(|lease| lease.row));
    let tokens = list(leases, |lease| format!("'{lease}'"));
    format!("{rows} AND claim_token IN ({tokens})")
}

/// These methods run in a worker's transaction. If they return `false`, a lease was lost and it must be rolled back.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// Locks a row, so that its lease can neither be lost nor renewed until the transaction ends.
    pub(crate) async fn lock_leased(&mut self, lease: Lease) -> sqlx::Result<bool> {
        let locking = format!("{} {}", have_leases(&[lease]), Db::FOR_UPDATE);
        Ok(!self.ids(&locking).await?.is_empty())
    }

    /// Sets leased messages to `Done`, `Dead` or `Stopped`.
    pub(crate) async fn end(
        &mut self,
        leases: &[Lease],
        status: MessageStatus,
    ) -> sqlx::Result<bool> {
        let end = |lease: &Lease| self.ending(status, &have_leases(&[*lease]));
        let updates = Vec::from_iter(leases.iter().map(end));
        Ok(one_by_one::<Db>(self.conn, updates).await? == leases.len())
    }

    fn ending(&self, status: MessageStatus, rows: &str) -> String {
        let values = [("status", status.as_str()), ("rows", rows)];
        Db::sql(self.statements).end_lease.fill(&values)
    }
}

/// These methods run on behalf of all workers of a process. Their writes skip locked rows.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// Returns the rows that still have these leases.
    pub(crate) async fn still_leased(&mut self, leases: &[Lease]) -> sqlx::Result<Vec<i64>> {
        self.ids(&have_leases(leases)).await
    }

    /// Releases the rows of a request for leases whose result was lost.
    pub(crate) async fn release_unknown(&mut self, nonce: Nonce) -> sqlx::Result<()> {
        let leased = format!(
            "status = {Processing} AND claimed_at IS NOT NULL AND claim_token = concat('{nonce}', id)"
        );
        let leases = Vec::from_iter(
            self.ids(&leased)
                .await?
                .into_iter()
                .map(|row| Lease { row, nonce }),
        );
        match leases.is_empty() {
            true => Ok(()),
            false => self.release(&leases, None, None).await,
        }
    }

    /// Extends leases to `duration` from now.
    pub(crate) async fn renew(&mut self, leases: &[Lease], duration: Duration) -> sqlx::Result<()> {
        let rows = self.unlocked(&have_leases(leases)).await?;
        let values = [
            ("rows", &*rows),
            ("duration", &duration.as_micros().to_string()),
        ];
        run::<Db>(self.conn, Db::sql(self.statements).renew.fill(&values)).await
    }

    /// Releases leases. The messages are due after `delay`, or return to their original positions if it is `None`.
    ///
    /// Without an `error`, they keep their previous one.
    pub(crate) async fn release(
        &mut self,
        leases: &[Lease],
        delay: Option<Delay>,
        error: Option<&FailureText>,
    ) -> sqlx::Result<()> {
        let released = released();
        let changes = match delay {
            Some(Delay { time, is_requested }) => {
                let due = Db::now_plus(&time.as_micros().to_string());
                let requested_until = if is_requested {
                    &due
                } else {
                    "requested_until"
                };
                // MySQL assigns from left to right, so `delayed_since` must read `stored_at` before it changes.
                format!(
                    "{released}, is_retry = 1, delayed_since = COALESCE(delayed_since, stored_at), stored_at = {}, \
                     next_attempt_at = {due}, requested_until = {requested_until}",
                    Db::CURRENT_TIME
                )
            }
            None => format!("{released}, {}", old_place::<Db>()),
        };
        let unlocked = self.unlocked(&have_leases(leases)).await?;
        let Some(error) = error else {
            return self.update(&changes, &unlocked).await.map(drop);
        };
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET {changes}, last_error = $1 WHERE {unlocked}",
            self.table
        ));
        let update = update.uncached().failure(error);
        update.execute(self.conn).await.map(drop)
    }

    /// Marks stored messages as done after their claims were committed.
    pub(crate) async fn mark_done(&mut self, leases: &[Lease]) -> sqlx::Result<()> {
        let rows = self.unlocked(&have_leases(leases)).await?;
        let update = self.ending(MessageStatus::Done, &rows);
        run::<Db>(self.conn, update).await
    }

    /// Deletes parked messages that are finished.
    pub(crate) async fn remove(&mut self, leases: &[Lease]) -> sqlx::Result<()> {
        let unlocked = self
            .ids(&format!("{} {}", have_leases(leases), Db::SKIP_LOCKED))
            .await?;
        let delete = |id| format!("DELETE FROM {} WHERE {}", self.table, has_id([id]));
        let deletes = Vec::from_iter(unlocked.into_iter().map(delete));
        one_by_one::<Db>(self.conn, deletes).await.map(drop)
    }

    /// Releases up to 1,000 expired leases of any consumer, and returns their number. The messages return to their
    /// original positions. Only one process reaps at a time.
    pub(crate) async fn reap(&mut self) -> sqlx::Result<usize> {
        lock::<Db>(self.conn, self.statements, "reaper").await?;
        // Without statistics, the planner assumes that nearly every row is leased.
        if !Db::BY_INDEX.is_empty() {
            run::<Db>(self.conn, Db::BY_INDEX.join("; ")).await?;
        }
        let stale = format!(
            "status = {Processing} AND claimed_at IS NOT NULL AND {} ORDER BY claimed_at LIMIT {REAPER_BATCH_SIZE} {}",
            is_expired::<Db>(),
            Db::SKIP_LOCKED,
        );
        let stale = has_id(self.ids(&stale).await?);
        let changes = format!(
            "{}, lost_leases = lost_leases + 1, {}",
            released(),
            old_place::<Db>()
        );
        self.update(&changes, &stale).await
    }
}
