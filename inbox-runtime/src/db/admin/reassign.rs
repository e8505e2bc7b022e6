//! Changes the source, type or consumer of waiting messages at an operator's request.

use std::fmt;
use std::time::{Duration, SystemTime};

use super::batch::{MAX_ROWS, until_time_is_up};
use crate::db::database::{Purging, Storing};
use crate::db::driver::dialect::time_literal;
use crate::db::driver::query::{Query, Row};
use crate::db::operations::retention::{Expiry, PurgeTarget, oldest_rows, read_expiries};
use crate::db::tables::claim::{self, BY_KEY, ClaimKey};
use crate::db::tables::consumers::ConsumerRows;
use crate::db::tables::stored::kind::RowKind;
use crate::db::tables::stored::message::StoredKey;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::dead_letter::DeadLetterReason::Late;
use crate::db::values::row_id::WaitingId;
use crate::db::values::status::MessageStatus::{Pending, Processing};
use crate::db::values::status::{IS_CLAIMED, IS_WAITING};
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
    /// Between two local sources that agree on `created_at`, a message keeps its id, so it can be moved again safely.
    /// It does not move if the other consumer has a row with that id. Any other message has no id until it runs. It
    /// does not move again once a process has died while holding it, but nothing else shows whether it has begun.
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
    /// The number of messages that were not examined, because a running or a killed process holds their leases.
    pub leased: u64,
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
        if self.leased > 0 {
            write!(
                f,
                "; {} leased by a running or a killed process, so repeat this command when their leases have ended",
                self.leased
            )?;
        }
        if self.left.is_empty() {
            return Ok(());
        }
        let ids = self.left.iter().take(MAX_SHOWN).map(|id| format!(" {id}"));
        write!(
            f,
            "; {} left, because moving them could repeat a step or an effect, or their ids are in use there; to finish \
             them, start a version that still has their handler, or else check their effects and run \
             `inbox waiting dead-letter{}`",
            self.left.len(),
            String::from_iter(ids),
        )?;
        if self.left.len() > MAX_SHOWN {
            f.write_str(", and repeat this command for the next ids")?;
        }
        Ok(())
    }
}

impl Reassignment {
    /// Builds a query for the rows that this selects. `sql` gets their condition.
    fn query<Db: Storing>(&self, sql: impl FnOnce(&str) -> String) -> Query<'_, Db> {
        let matches = "consumer_name = $1 AND source = $2 AND ($3 IS NULL OR COALESCE(message_type, '') = $3)";
        Query::new(sql(matches))
            .id(&*self.consumer)
            .text(&*self.source)
            .text(self.message_type.as_deref())
            .uncached()
    }
}

/// A locked row that a reassignment selects.
struct Selected {
    id: i64,
    kind: RowKind,
    /// Whether the new consumer may have processed a copy, and lost that claim to the purge.
    is_late: bool,
    has_lost_lease: bool,
}

impl Selected {
    fn read<Db: Storing>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.integer("id")?,
            kind: RowKind::read(row)?,
            is_late: row.flag("is_late")?,
            has_lost_lease: row.integer::<u32>("lost_leases")? > 0,
        })
    }
}

impl<Db: Storing + Purging> StoredRows<'_, Db> {
    /// Reassigns a batch of rows after the id `after`. Also returns the last id examined.
    ///
    /// `keeps_ids` says whether the destination identifies a message as its source does. `late_before` is set only if
    /// the consumer changes, to the time before which the new one's [claims have expired](Self::claims_expired_before).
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
        let rows = self.select(change, keeps_ids, late_before, after).await?;
        let (mut report, mut keys) = (ReassignReport::default(), Vec::new());
        let mut last = None;
        for row in until_time_is_up(&rows) {
            last = Some(row.id);
            let might_run_twice = match to {
                Some(to) => self.must_stay(row, from, to, keeps_ids).await?,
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
                self.change_consumer(row, from, to, keeps_ids).await?;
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

    /// Counts the rows that a reassignment would select if they were not leased.
    pub(crate) async fn count_leased(&mut self, change: &Reassignment) -> sqlx::Result<u64> {
        let select = change.query::<Db>(|matches| {
            format!(
                "SELECT count(*) FROM {} WHERE {IS_CLAIMED} AND status = {Processing} AND {matches}",
                self.table
            )
        });
        select.one(self.conn).await?.integer(0)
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
        keeps_ids: bool,
        late_before: Option<SystemTime>,
        after: i64,
    ) -> sqlx::Result<Vec<Selected>> {
        let late_before = late_before.map_or("NULL".to_owned(), time_literal::<Db>);
        // Only a message that is identified again is compared with the watermark when it runs.
        let is_late =
            format!("{ARRIVED_AT} < {late_before} OR {keeps_ids} AND created_at < {late_before}");
        let select = change.query::<Db>(|matches| {
            format!(
                "SELECT {}, lost_leases, CASE WHEN {is_late} THEN 1 ELSE 0 END AS is_late FROM {} \
                 WHERE {IS_WAITING} AND {matches} AND id > {after} ORDER BY id LIMIT {MAX_ROWS} {}",
                RowKind::columns::<Db>(),
                self.table,
                Db::FOR_UPDATE,
            )
        });
        let rows = select.all(self.conn).await?;
        rows.iter().map(Selected::read).collect()
    }

    /// Returns `true` if the consumer `from` may have begun the message, or `to` has no room for its id.
    async fn must_stay(
        &mut self,
        row: &Selected,
        from: &str,
        to: &str,
        keeps_ids: bool,
    ) -> sqlx::Result<bool> {
        let Some(message) = row.kind.identified() else {
            // A late dead letter would also belong to the other recipients.
            let is_shared = matches!(row.kind, RowKind::Unrouted(..)) && row.is_late;
            // Such a row is deleted only after its commit, and without an id its claim cannot be found.
            return Ok(row.has_lost_lease || is_shared);
        };
        let key = ClaimKey {
            consumer: from,
            message_id: message.id(),
            created_at: message.created_at,
        };
        let tables = Db::table_names(self.statements);
        let has_begun = message.rerun.is_some()
            || !self.steps(from, &row.kind).await?.is_empty()
            || claim::select::<Db>(self.conn, tables, key, "1")
                .await?
                .is_some();
        if has_begun || !keeps_ids {
            return Ok(has_begun);
        }
        let select = format!("SELECT 1 FROM {} WHERE {BY_KEY}", self.table);
        let select = ClaimKey::new(to, message.id()).query::<Db>(select);
        Ok(select.uncached().optional(self.conn).await?.is_some())
    }

    async fn change_consumer(
        &mut self,
        row: &Selected,
        from: &str,
        to: &str,
        keeps_ids: bool,
    ) -> sqlx::Result<()> {
        if let RowKind::Unrouted(..) = row.kind {
            let replacing = self.update_recipients(row.id, from, |recipients| {
                recipients.remove(from);
                recipients.add(to);
            });
            return replacing.await.map(drop);
        }
        // Its key cannot come along, because the row may be older than the done rows of that key.
        let moved = format!("status = {Pending}, ordering_key = NULL, lost_leases = 0");
        let (table, id) = (self.table, row.id);
        let update = if keeps_ids && row.kind.identified().is_some() {
            let update = format!("UPDATE {table} SET {moved}, consumer_name = $1 WHERE id = $2");
            Query::<Db>::new(update)
        } else {
            // An id and a creation time are valid only under their consumer's rules.
            Origin::parked().query::<Db>(format!(
                "UPDATE {table} SET origin = $1, origin_id = $2, consumer_name = $3, {moved}, message_id = NULL, \
                 created_at = NULL, delayed_since = {ARRIVED_AT} WHERE id = $4"
            ))
        };
        update.id(to).integer(id).execute(self.conn).await.map(drop)
    }
}
