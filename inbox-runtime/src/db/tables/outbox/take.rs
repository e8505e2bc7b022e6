//! Reads the messages that a relay may send now.
//!
//! Brokers that drop duplicates get a *deduplication id*, a hash of the id, tenant, destination, type and resend. It
//! is computed here, and publishers only pass it on.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use inbox_core::__internal::deduplication_id;
use inbox_core::Envelope;
use inbox_core::outbox::TENANT_ID;

use super::plain;
use super::poll::OutboxPosition;
use super::rows::OutboxRows;
use crate::db::driver::dialect::{Dialect, as_micros, has_id, list};
use crate::db::driver::query::{Query, Row};
use crate::db::driver::templates::Template;
use crate::db::tables::position::Position;
use crate::db::values::status::OutboxStatus::Resending;

/// The maximum number of rows that one query reads.
const ROWS: usize = 1024;

/// A round's memory budget for payloads. It applies once to small payloads and once to large ones.
const BYTES: usize = 16 << 20;

/// A payload up to this size is read with its row.
const SMALL: usize = BYTES / ROWS;

/// The maximum number of resent messages in a round. New messages share their calls, so those must stay short.
const RESENT_ROWS: usize = 512;

/// A local destination is not affected by the broker's destination of the same name.
const IS_LOCAL: &str = "is_local = 1";

/// Only the retries of messages for the broker are rationed.
const IS_NEVER_RATIONED: &str = "is_local = 1 OR attempts = 0";

/// The destinations at the broker whose due messages a round does not read in full.
#[derive(Debug, Default)]
pub(crate) struct DueFilter {
    /// The round reads none of their messages.
    pub(crate) skipped: Vec<String>,
    /// The round reads their first attempts, but not their retries.
    pub(crate) rationed: Vec<String>,
    /// The rationed destinations for which it reads one retry.
    pub(crate) probed: Vec<String>,
}

impl DueFilter {
    pub(crate) const fn is_empty(&self) -> bool {
        self.skipped.is_empty() && self.rationed.is_empty()
    }
}

/// Where the scan for resent messages starts, and which destinations it skips.
#[derive(Debug, Default)]
pub(crate) struct ResendPosition {
    pub(crate) row: i64,
    pub(crate) skipped: Vec<String>,
}

/// The reason why a round has read a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutboxKind {
    /// No relay has tried to send it.
    New,
    /// It was scheduled or waiting, and its turn has come.
    Due,
    /// An operator has asked to send it again. This is its `resent_at` in microseconds.
    Resent(i64),
}

/// A message that may be sent.
#[derive(Debug)]
pub(crate) struct OutboxMessage {
    pub(crate) row: i64,
    pub(crate) destination: String,
    pub(crate) is_local: bool,
    pub(crate) tenant: Option<String>,
    /// The stored id of the message whose handler published this one.
    pub(crate) caused_by: Option<String>,
    /// The ordering key, joined with the tenant.
    pub(crate) key: Option<String>,
    /// The message, or the reason why its row is malformed.
    pub(crate) envelope: Result<Envelope, String>,
    pub(crate) kind: OutboxKind,
    /// Whether the envelope has its payload. If not, the message must wait for a later round.
    pub(crate) is_loaded: bool,
    pub(crate) attempts: u32,
    /// How long the message has been unroutable on every attempt.
    pub(crate) unroutable_for: Duration,
    bytes: usize,
    is_queued: bool,
    is_ready: bool,
}

impl OutboxMessage {
    /// Reads a missing tenant from the inbox's `header`, whose name a transaction outside a handler did not know.
    ///
    /// Every relay must give a local message the same id, so only [`TENANT_ID`] counts for it. Its tenant ends up in that
    /// header, where any role finds it to identify the message again.
    pub(crate) fn find_tenant(&mut self, header: Option<&str>) {
        let Ok(envelope) = &mut self.envelope else {
            return;
        };
        let header = if self.is_local {
            Some(TENANT_ID)
        } else {
            header
        };
        let found = || envelope.headers.get_str(header?).map(str::to_owned);
        self.tenant = self.tenant.take().or_else(found);
        if let Some(tenant) = self.tenant.clone().filter(|_| self.is_local) {
            envelope.headers.set(TENANT_ID, tenant);
        }
    }

    pub(crate) const fn is_new(&self) -> bool {
        matches!(self.kind, OutboxKind::New)
    }

    /// Returns `true` if an attempt to send it has failed. A resend starts with a first attempt again.
    pub(crate) const fn is_retry(&self) -> bool {
        self.attempts > 0
    }

    pub(crate) const fn is_resent(&self) -> bool {
        matches!(self.kind, OutboxKind::Resent(_))
    }

    /// Returns the envelope to publish, or `None` if its row is malformed.
    pub(crate) fn to_published(&self) -> Option<Envelope> {
        let mut envelope = self.envelope.as_ref().ok()?.clone();
        envelope.deduplication_id = deduplication_id(
            &self.destination,
            self.tenant.as_deref(),
            &envelope,
            match self.kind {
                OutboxKind::Resent(resend) => Some(resend),
                OutboxKind::New | OutboxKind::Due => None,
            },
        );
        Some(envelope)
    }

    /// Reads a row of one of the `take_` statements.
    fn read<Db: Dialect>(row: &Row<Db>, kind: OutboxKind) -> sqlx::Result<Self> {
        let mut key = row.optional_text(2)?;
        // A large payload is NULL here, and `read_large_payloads` adds it.
        let payload = row.optional_payload(4)?.unwrap_or_default();
        let envelope = if let Some(document) = row.headers(3)? {
            Envelope::from_document(&document, payload).map_err(|error| error.to_string())
        } else if let Some(problem) = plain::problem(row)? {
            if !plain::can_block(row)? {
                key = None;
            }
            Err(problem)
        } else {
            Ok(plain::envelope(row, payload)?)
        };
        Ok(Self {
            row: row.integer(0)?,
            destination: row.text(1)?,
            is_local: row.flag(10)?,
            tenant: row.optional_text(9)?,
            caused_by: row.optional_text(11)?,
            key,
            envelope,
            kind,
            is_loaded: true,
            attempts: row.integer(5)?,
            unroutable_for: row.optional_age(6)?.unwrap_or_default(),
            bytes: row.integer(7)?,
            is_queued: row.optional_bytes(8)?.is_some(),
            is_ready: row.flag(15)?,
        })
    }
}

/// The state of one relay round.
#[derive(Debug, Default)]
pub(crate) struct Round {
    messages: Vec<OutboxMessage>,
    /// Whether the round hit a limit, so that more messages may be ready.
    pub(crate) is_full: bool,
    /// Whether more pending messages may be ready.
    pub(crate) has_more_new: bool,
    /// Rows that must wait behind an earlier one with the same key.
    pub(super) blocked: Vec<i64>,
    /// The keys whose queues the round reads or adds to.
    pub(super) queues: BTreeSet<String>,
    pub(super) marked_ahead: Option<Marked>,
}

/// The number of rows to mark as sent, and the number that were marked because their key was not blocked.
#[derive(Debug, Clone, Copy)]
pub(super) struct Marked {
    pub(super) wanted: usize,
    pub(super) done: usize,
}

impl Round {
    /// Returns `true` if the round has rows to record as blocked, even if it sends nothing.
    pub(crate) const fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Reads the oldest pending messages and, if `due` is set, the scheduled and failed ones that are due. For each
    /// ordering key, it returns the next messages in order. Resent messages come last.
    ///
    /// New messages are read even for a skipped destination, because they must block their keys.
    pub(crate) async fn take(
        &mut self,
        from: OutboxPosition,
        due: Option<&DueFilter>,
        resends: Option<&ResendPosition>,
    ) -> sqlx::Result<(Round, Vec<OutboxMessage>)> {
        let mut round = Round::default();
        if let Some(filter) = due {
            self.take_due(from.due, filter, &mut round).await?;
        }
        self.take_pending(from.pending, &mut round).await?;
        if let Some(from) = resends {
            self.take_resent(from, &mut round).await?;
        }
        self.read_large_payloads(&mut round).await?;
        let messages = std::mem::take(&mut round.messages);
        Ok((round, messages))
    }

    async fn take_pending(&mut self, from: i64, round: &mut Round) -> sqlx::Result<()> {
        let select = Query::<Db>::new(fill(
            &Db::sql(self.statements).take_pending,
            "",
            self.scope,
            ROWS,
        ));
        let messages = self
            .read(select.integer(from), OutboxKind::New, round)
            .await?;
        round.has_more_new = messages.len() == ROWS;
        for message in messages {
            if message.is_ready {
                round.messages.push(message);
            } else {
                round.blocked.push(message.row);
                round.queues.extend(message.key);
            }
        }
        Ok(())
    }

    async fn take_due(
        &mut self,
        from: Position,
        filter: &DueFilter,
        round: &mut Round,
    ) -> sqlx::Result<()> {
        let sql = Db::sql(self.statements);
        let mut queued = BTreeSet::new();
        let except = format!(
            "{} {} {}",
            self.scope,
            except(&filter.skipped, 1, IS_LOCAL),
            except(
                &filter.rationed,
                1 + filter.skipped.len(),
                IS_NEVER_RATIONED
            ),
        );
        let due = Query::<Db>::new(fill(&sql.take_due, &from.since::<Db>(), &except, ROWS));
        let names = filter.skipped.iter().chain(&filter.rationed);
        let due = names.map(String::as_str).fold(due, Query::text);
        let mut due = self.read(due.uncached(), OutboxKind::Due, round).await?;
        for destination in &filter.probed {
            due.extend(self.read_probe(from, destination).await?);
        }
        for message in due {
            if message.is_queued {
                queued.insert(message.row);
                round.queues.extend(message.key);
            } else {
                round.messages.push(message);
            }
        }
        let keys = Vec::from_iter(round.queues.iter().map(String::as_str));
        let (small, limit) = (SMALL.to_string(), (ROWS / keys.len().max(1)).to_string());
        let select = |key: &str| {
            sql.take_blocked
                .fill(&[("small", &small), ("key", key), ("limit", &limit)])
        };
        let mut blocked = HashSet::new();
        for row in self.queues(&keys, select).await? {
            let message = OutboxMessage::read(&row, OutboxKind::Due)?;
            if !message.is_ready || blocked.contains(&message.key) {
                blocked.insert(message.key);
            } else {
                queued.remove(&message.row);
                round.messages.push(message);
            }
        }
        // These rows are due, but a transaction that committed late has put an earlier row in front of them.
        round.blocked.extend(queued);
        Ok(())
    }

    /// Reads the destination's retry that has been due longest.
    async fn read_probe(
        &mut self,
        from: Position,
        destination: &str,
    ) -> sqlx::Result<Option<OutboxMessage>> {
        let (select, since) = (&Db::sql(self.statements).take_due, from.since::<Db>());
        let only = format!("AND destination = $1 AND NOT ({IS_NEVER_RATIONED})");
        let first = Query::<Db>::new(fill(select, &since, &only, 1)).text(destination);
        let row = first.uncached().optional(self.conn).await?;
        row.map(|row| OutboxMessage::read(&row, OutboxKind::Due))
            .transpose()
    }

    async fn take_resent(&mut self, from: &ResendPosition, round: &mut Round) -> sqlx::Result<()> {
        let start = format!(
            "AND id >= {} {}",
            from.row,
            except(&from.skipped, 1, IS_LOCAL)
        );
        let select = Query::<Db>::new(format!(
            "SELECT {}, 1 AS is_ready, {} FROM {} WHERE {} LIMIT {RESENT_ROWS}",
            fill(&Db::sql(self.statements).outbox_columns, "", "", 0),
            as_micros::<Db>("resent_at"),
            self.table,
            Resending.oldest_first(&start),
        ));
        let skipped = from.skipped.iter().map(String::as_str);
        let select = skipped.fold(select, Query::text).uncached();
        for row in select.all(self.conn).await? {
            let kind = OutboxKind::Resent(row.integer("resent_at_micros")?);
            round.messages.push(OutboxMessage::read(&row, kind)?);
        }
        Ok(())
    }

    async fn read(
        &mut self,
        select: Query<'_, Db>,
        kind: OutboxKind,
        round: &mut Round,
    ) -> sqlx::Result<Vec<OutboxMessage>> {
        let rows = select.all(self.conn).await?;
        round.is_full |= rows.len() == ROWS;
        rows.iter()
            .map(|row| OutboxMessage::read(row, kind))
            .collect()
    }

    /// Loads the large payloads, as far as the memory budget allows.
    async fn read_large_payloads(&mut self, round: &mut Round) -> sqlx::Result<()> {
        let (mut large, mut bytes) = (Vec::new(), 0);
        for (position, message) in round.messages.iter_mut().enumerate() {
            if message.bytes > SMALL && bytes >= BYTES {
                message.is_loaded = false;
                round.is_full = true;
            } else if message.bytes > SMALL {
                large.push(position);
                bytes += message.bytes;
            }
        }
        if large.is_empty() {
            return Ok(());
        }
        let ids = has_id(large.iter().map(|position| round.messages[*position].row));
        let select = format!("SELECT id, payload FROM {} WHERE {ids}", self.table);
        let rows = Query::<Db>::new(select).uncached().all(self.conn).await?;
        for position in large {
            let message = &mut round.messages[position];
            let is_it = |row: &&Row<Db>| row.integer(0).is_ok_and(|id: i64| id == message.row);
            let payload = rows.iter().find(is_it).ok_or(sqlx::Error::RowNotFound)?;
            if let Ok(envelope) = &mut message.envelope {
                envelope.payload = payload.payload(1)?;
            }
        }
        Ok(())
    }
}

/// Returns the condition that skips the rows of these destinations, unless they are `exempt`. The destinations must be
/// the statement's parameters from number `first` on.
fn except(destinations: &[String], first: usize, exempt: &str) -> String {
    if destinations.is_empty() {
        return String::new();
    }
    let names = list(first..first + destinations.len(), |n| format!("${n}"));
    format!("AND ({exempt} OR destination NOT IN ({names}))")
}

/// Fills in the placeholders of `take_pending`, `take_due` or their columns.
fn fill(select: &Template, since: &str, except: &str, limit: usize) -> String {
    let (small, limit) = (SMALL.to_string(), limit.to_string());
    select.fill(&[
        ("small", &small),
        ("limit", &limit),
        ("since", since),
        ("except", except),
    ])
}
