//! Changes the source, type or consumer of waiting messages at an operator's request.

use std::fmt;
use std::time::{Duration, SystemTime};

use super::batch::{MAX_ROWS, until_time_is_up};
use crate::db::database::{Purging, Storing};
use crate::db::driver::dialect::time_literal;
use crate::db::driver::query::{Query, Row};
use crate::db::operations::retention::{Expiry, PurgeTarget, oldest_rows, read_expiries};
use crate::db::tables::claim::{self, ClaimKey};
use crate::db::tables::consumers::ConsumerRows;
use crate::db::tables::stored::kind::RowKind;
use crate::db::tables::stored::message::StoredKey;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::dead_letter::DeadLetterReason::Late;
use crate::db::values::row_id::WaitingId;
use crate::db::values::status::IS_WAITING;
use crate::db::values::status::MessageStatus::Pending;
use crate::db::values::unidentified::Origin;

/// When a row's message was first delivered.
const ARRIVED_AT: &str = "COALESCE(received_at, delayed_since, stored_at)";

/// A claim that expires within this time could be purged before the batch commits.
const EXPIRY_MARGIN: Duration = Duration::from_mins(5);

const TOO_OLD: &str = "the message was reassigned after this consumer's retention, so it may have processed a copy \
    whose claim has expired";

/// The waiting messages that [`Messages::reassign`](crate::admin::Messages::reassign) moves, and where they go.
///
/// # Examples
///
/// ```
/// use inbox_runtime::admin::Reassignment;
///
/// let own_queue = Reassignment::new("billing", "orders").to_source("invoices");
/// let renamed_type = Reassignment::new("billing", "orders").message_type("Paid").to_type("OrderPaid");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Reassignment {
    pub(crate) consumer: String,
    pub(crate) source: String,
    pub(crate) message_type: Option<String>,
    pub(crate) to_consumer: Option<String>,
    pub(crate) to_source: Option<String>,
    pub(crate) to_type: Option<String>,
}

impl Reassignment {
    /// Selects the waiting messages that `consumer` has from `source`.
    pub fn new(consumer: impl Into<String>, source: impl Into<String>) -> Self {
        Self {
            consumer: consumer.into(),
            source: source.into(),
            message_type: None,
            to_consumer: None,
            to_source: None,
            to_type: None,
        }
    }

    /// Selects only messages of this type. An empty name selects those without a type.
    pub fn message_type(mut self, name: impl Into<String>) -> Self {
        self.message_type = Some(name.into());
        self
    }

    /// Runs the messages in the handlers of another source. They keep their ids, attempts and order.
    ///
    /// A message that has yet to be identified becomes a delivery from that source. It moves only if both sources have
    /// the same id rule, because it might otherwise miss the claim of a copy.
    pub fn to_source(mut self, name: impl Into<String>) -> Self {
        self.to_source = Some(name.into());
        self
    }

    /// Runs the messages in the handler of another type. Their payloads and headers do not change.
    ///
    /// This has no effect on a message that has yet to be routed, because its type is read when it runs.
    pub fn to_type(mut self, name: impl Into<String>) -> Self {
        self.to_type = Some(name.into());
        self
    }

    /// Gives the messages to another consumer, which identifies and deduplicates them like new deliveries.
    ///
    /// They lose their attempts and their positions in their ordering keys. A message does not move if the first
    /// consumer has processed it or has begun one of its [steps](crate::Steps), because the other consumer would repeat
    /// that work under other idempotency keys. [`ReassignReport::left`] lists such messages.
    ///
    /// Both consumers may have received the same message. If the other one's claims from that time have expired, it
    /// could not recognize its copy, so the message becomes its [late](crate::admin::DeadLetterReason::Late) dead
    /// letter.
    pub fn to_consumer(mut self, name: impl Into<String>) -> Self {
        self.to_consumer = Some(name.into());
        self
    }

    /// Returns the consumer that gets the messages, unless they already belong to it.
    pub(crate) fn new_consumer(&self) -> Option<&str> {
        self.to_consumer
            .as_deref()
            .filter(|to| *to != self.consumer)
    }
}

impl fmt::Display for Reassignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the waiting messages of `{}` from `{}`",
            self.consumer, self.source
        )?;
        for (words, name) in [
            ("with the type", &self.message_type),
            ("to the consumer", &self.to_consumer),
            ("to the source", &self.to_source),
            ("to the type", &self.to_type),
        ] {
            if let Some(name) = name {
                write!(f, " {words} `{name}`")?;
            }
        }
        Ok(())
    }
}

/// The result of [`Messages::reassign`](crate::admin::Messages::reassign). The `Display` output is a one-line summary.
///
/// # Examples
///
/// ```
/// # fn example(report: inbox_runtime::admin::ReassignReport) {
/// println!("{} moved, {} left", report.moved, report.left.len());
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReassignReport {
    /// The number of messages that were moved.
    pub moved: u64,
    /// How many of those became [late](crate::admin::DeadLetterReason::Late) dead letters of their new consumer.
    pub late: u64,
    /// The messages that were left, because they might otherwise take effect twice.
    ///
    /// Finish them with a version that still has their handler, or [dead-letter](crate::admin::Messages::dead_letter)
    /// them.
    pub left: Vec<WaitingId>,
}

impl fmt::Display for ReassignReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAX_SHOWN: usize = 20;
        write!(f, "{} reassigned", self.moved)?;
        if self.late > 0 {
            write!(
                f,
                "; {} of them dead-lettered as `late`, because the new consumer's claims from that time have expired; \
                 force a replay of each message that your data shows was never processed, and discard the others",
                self.late
            )?;
        }
        if self.left.is_empty() {
            return Ok(());
        }
        let ids = self.left.iter().take(MAX_SHOWN).map(|id| format!(" {id}"));
        write!(
            f,
            "; {} left, because a message that has begun a step, may have been processed or would get another id \
             could take effect twice; to finish them, start a version that still has their handler, or else check \
             their effects and run `inbox waiting dead-letter{}`",
            self.left.len(),
            String::from_iter(ids),
        )
    }
}

/// A locked row that a reassignment selects.
struct Selected {
    id: i64,
    kind: RowKind,
    /// Whether the new consumer may have processed a copy, and lost that claim to the purge.
    is_late: bool,
}

impl Selected {
    fn read<Db: Storing>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.integer("id")?,
            kind: RowKind::read(row)?,
            is_late: row.flag("is_late")?,
        })
    }
}

impl<Db: Storing + Purging> StoredRows<'_, Db> {
    /// Reassigns a batch of rows after the id `after`. Also returns the last id examined.
    ///
    /// `keeps_ids` says whether an unidentified message gets the same id afterward. `late_before` is set only if the
    /// consumer changes, to the time before which the new one's [claims have expired](Self::claims_expired_before).
    pub(crate) async fn reassign(
        &mut self,
        change: &Reassignment,
        keeps_ids: bool,
        late_before: Option<SystemTime>,
        after: i64,
    ) -> sqlx::Result<(ReassignReport, Option<i64>)> {
        let from = change.consumer.as_str();
        let to = change.new_consumer();
        self.lock_recipients().await?;
        self.lock_order(from).await?;
        let rows = self.select(change, late_before, after).await?;
        let (mut report, mut keys) = (ReassignReport::default(), Vec::new());
        let mut last = None;
        for row in until_time_is_up(&rows) {
            last = Some(row.id);
            let might_run_twice = match to {
                // Its dead letter would also belong to its other recipients.
                Some(_) if matches!(row.kind, RowKind::Unrouted(..)) => row.is_late,
                Some(_) => row.kind.rerun().is_some() || self.has_begun(from, &row.kind).await?,
                None => row.kind.unidentified().is_some() && !keeps_ids,
            };
            if might_run_twice {
                report.left.push(WaitingId(row.id));
                continue;
            }
            let update = Query::<Db>::new(format!(
                "UPDATE {} SET source = COALESCE($1, source), message_type = COALESCE($2, message_type) WHERE id = $3",
                self.table
            ));
            let update = update
                .text(change.to_source.as_deref())
                .text(change.to_type.as_deref());
            update.integer(row.id).execute(self.conn).await?;
            if let Some(to) = to {
                self.change_consumer(row, from, to).await?;
                keys.extend(row.kind.ordering_key().map(StoredKey::as_str));
            }
            if row.is_late {
                self.dead_letter_locked(row.id, Late, TOO_OLD).await?;
                report.late += 1;
            }
            report.moved += 1;
        }
        self.reorder(from, &keys).await?;
        Ok((report, last))
    }

    /// Returns the time before which a consumer's claims were purged or are about to be, if there are any.
    ///
    /// The purge keeps a claim for a waiting copy only once that copy has moved to the claim's consumer.
    ///
    /// Call this in its own transaction, because it changes the planner's settings.
    pub(crate) async fn claims_expired_before(
        &mut self,
        consumer: &str,
    ) -> sqlx::Result<Option<SystemTime>> {
        let min_age = |it: &Expiry| it.max_age().saturating_sub(EXPIRY_MARGIN);
        let mut expiries = read_expiries::<Db>(self.conn, self.statements).await?;
        expiries.retain(|it| {
            it.rows == PurgeTarget::Claims && it.consumer.as_deref() == Some(consumer)
        });
        let oldest = oldest_rows::<Db>(self.conn, self.statements, &expiries, min_age).await?;
        let expiring = match (&*expiries, &*oldest) {
            ([expiry], [Some(_)]) => Db::now(self.conn).await?.checked_sub(min_age(expiry)),
            _ => None,
        };
        // This comes second, because a purge that has just deleted those claims has also raised the watermark.
        let records = ConsumerRows::<Db>::new(self.conn, self.statements)
            .all()
            .await?;
        let record = records.iter().find(|it| it.name == consumer);
        Ok(expiring.max(record.and_then(|it| it.watermark)))
    }

    async fn select(
        &mut self,
        change: &Reassignment,
        late_before: Option<SystemTime>,
        after: i64,
    ) -> sqlx::Result<Vec<Selected>> {
        let late_before = late_before.map_or("NULL".to_owned(), time_literal::<Db>);
        let select = Query::<Db>::new(format!(
            "SELECT {}, CASE WHEN {ARRIVED_AT} < {late_before} THEN 1 ELSE 0 END AS is_late FROM {} WHERE {IS_WAITING} \
             AND consumer_name = $1 AND source = $2 AND ($3 IS NULL OR COALESCE(message_type, '') = $3) \
             AND id > {after} ORDER BY id LIMIT {MAX_ROWS} {}",
            RowKind::columns::<Db>(),
            self.table,
            Db::FOR_UPDATE,
        ));
        let select = select
            .id(&*change.consumer)
            .text(&*change.source)
            .text(change.message_type.as_deref());
        select
            .uncached()
            .all(self.conn)
            .await?
            .iter()
            .map(Selected::read)
            .collect()
    }

    /// Returns `true` if the consumer has a step or a claim of the message.
    async fn has_begun(&mut self, consumer: &str, kind: &RowKind) -> sqlx::Result<bool> {
        let Some(message) = kind.identified() else {
            return Ok(false);
        };
        if !self.steps(consumer, kind).await?.is_empty() {
            return Ok(true);
        }
        let key = ClaimKey {
            consumer,
            message_id: message.id(),
            created_at: message.created_at,
        };
        let tables = Db::table_names(self.statements);
        Ok(claim::select::<Db>(self.conn, tables, key, "1")
            .await?
            .is_some())
    }

    async fn change_consumer(&mut self, row: &Selected, from: &str, to: &str) -> sqlx::Result<()> {
        if let RowKind::Unrouted(..) = row.kind {
            let replacing = self.update_recipients(row.id, from, |recipients| {
                recipients.remove(from);
                recipients.add(to);
            });
            return replacing.await.map(drop);
        }
        // An id, a creation time and a key are valid only under their consumer's rules.
        let update = Origin::parked().query::<Db>(format!(
            "UPDATE {} SET origin = $1, origin_id = $2, consumer_name = $3, message_id = NULL, status = {Pending}, \
             ordering_key = NULL, created_at = NULL, lost_leases = 0, delayed_since = {ARRIVED_AT} WHERE id = $4",
            self.table
        ));
        update
            .id(to)
            .integer(row.id)
            .execute(self.conn)
            .await
            .map(drop)
    }
}
