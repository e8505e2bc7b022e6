//! Locks, reads and writes the rows of one rate limit.

use std::collections::BTreeMap;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::report::LimitReport;
use super::rows::{LimitRows, now, read_permits};
use crate::db::driver::dialect::{Dialect, by_index, list};
use crate::db::driver::query::{all_rows, run};
use crate::db::tables::claim::ClaimKey;
use crate::db::tables::reports::to_json;
use crate::db::values::permits::{Permits, micros};

const MAX_REMOVED: usize = 1000;

const COLUMNS: &str = "id, limit_name, state, written_at, turn_after, held_until, expires_at";

/// Names what has its own permits: one key of a limit, or the limit's steps that have no key.
#[derive(Debug, Clone)]
pub(crate) struct Bucket {
    pub(crate) id: String,
    key: Option<String>,
}

impl Bucket {
    pub(crate) fn new(limit: &str, key: Option<&str>) -> Self {
        // The name of a limit cannot contain the separator.
        let name = key.map_or_else(|| limit.to_owned(), |key| format!("{limit}\0{key}"));
        Self {
            id: hex::encode(&Sha256::digest(name)[..16]),
            key: key.map(str::to_owned),
        }
    }
}

/// A message that may have to join a queue.
#[derive(Debug)]
pub(crate) struct QueuedMessage {
    id: String,
    pub(crate) consumer: &'static str,
    /// How long it counts as having waited already.
    head_start: Duration,
}

impl QueuedMessage {
    pub(crate) fn new(key: ClaimKey<'_>, consumer: &'static str, head_start: Duration) -> Self {
        let id = key.message_id.encoded().to_owned();
        Self {
            id,
            consumer,
            head_start,
        }
    }

    /// Returns a hash that is the same in every process.
    pub(crate) fn hash(&self) -> u32 {
        let hash = Sha256::digest(format!("{}\0{}", self.consumer, self.id));
        u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
    }
}

/// Some buckets of one limit, which the open transaction has locked.
pub(crate) struct LockedLimit<'a> {
    pub(super) name: &'a str,
    /// The database's time, in microseconds since 1970.
    pub(super) now: i64,
    /// By their ids.
    pub(super) buckets: BTreeMap<String, Permits>,
    pub(super) report: Option<LimitReport>,
    /// The new rows of the queues, by bucket, with their delays.
    pub(super) queued: Vec<(&'a str, &'a QueuedMessage, Duration)>,
}

impl<'a> LockedLimit<'a> {
    pub(crate) fn permits(&mut self, bucket: &Bucket) -> &mut Permits {
        self.buckets.entry(bucket.id.clone()).or_default()
    }

    /// Adds a message to its queue, where it keeps any place that it has. It is about to be delayed for `delay`.
    pub(crate) fn queue(
        &mut self,
        bucket: &'a Bucket,
        message: &'a QueuedMessage,
        delay: Duration,
    ) {
        self.queued.push((&bucket.id, message, delay));
    }
}

impl<Db: Dialect> LimitRows<'_, Db> {
    /// Locks these buckets of a limit, and creates those that are missing. Without an `interval` between two permits,
    /// each keeps the one that it was last written with.
    pub(crate) async fn lock<'a>(
        &mut self,
        name: &'a str,
        interval: Option<Duration>,
        buckets: &[&Bucket],
    ) -> sqlx::Result<LockedLimit<'a>> {
        let keys = BTreeMap::from_iter(buckets.iter().map(|it| (&*it.id, &it.key)));
        let (table, reports, literal) = (self.table, &self.tables.reports, Db::text_literal(name));
        let plain = keys
            .iter()
            .find_map(|(id, key)| key.is_none().then_some(*id));
        let mut locks = Vec::from_iter(plain.map(|_| LimitReport::lock::<Db>(reports, name)));
        locks.push(format!(
            "INSERT INTO {table} ({COLUMNS}) VALUES {} {}",
            list(keys.keys(), |id| format!(
                "('{id}', {literal}, '{{}}', 0, NULL, 0, 0)"
            )),
            Db::on_conflict(table, "id", &[("state", "excluded.state")], "FALSE"),
        ));
        run::<Db>(self.conn, locks.join("; ")).await?;

        // In the round trip of the locks, the time would be from before their wait.
        let mut selects = vec![format!(
            "SELECT id, state, written_at, {} AS now_micros FROM {table} WHERE id IN ({})",
            now::<Db>(),
            list(keys.keys(), |id| format!("'{id}'")),
        )];
        selects.extend(plain.map(|_| LimitReport::select::<Db>(reports, name)));
        let mut rows = all_rows::<Db>(self.conn, by_index::<Db>(&selects.join("; "))).await?;
        let report = plain.and_then(|id| Some((id, rows.pop()?)));
        let now = rows
            .first()
            .ok_or(sqlx::Error::RowNotFound)?
            .integer("now_micros")?;
        let mut locked = LockedLimit {
            name,
            now,
            buckets: BTreeMap::new(),
            report: None,
            queued: Vec::new(),
        };
        for row in rows {
            let (id, mut permits) = (row.text("id")?, read_permits(&row, now)?);
            permits.key = keys.get(&*id).and_then(|&key| key.clone());
            if let Some(interval) = interval {
                permits.set_interval(interval);
            }
            if let Some((_, row)) = report.as_ref().filter(|(plain, _)| *plain == id) {
                locked.report = Some(LimitReport::read(row, now, &mut permits)?);
            }
            locked.buckets.insert(id, permits);
        }
        Ok(locked)
    }

    /// Writes the buckets of a limit, and the messages that have joined their queues.
    pub(crate) async fn write(&mut self, locked: LockedLimit<'_>) -> sqlx::Result<()> {
        let (table, name, now) = (self.table, Db::text_literal(locked.name), locked.now);
        let at = |time: i64| now.saturating_add(time).to_string();
        let mut rows = Vec::new();
        for (id, permits) in &locked.buckets {
            rows.push(format!(
                "({}, {name}, {}, {now}, {}, {}, {})",
                Db::text_literal(id),
                Db::text_literal(&to_json(permits)?),
                permits.turn_after().map_or_else(|| "NULL".to_owned(), at),
                permits
                    .hold()
                    .map_or_else(|| "0".to_owned(), |[_, end]| at(end)),
                at(permits.expires_at()),
            ));
        }
        let changes = [
            ("state", "excluded.state"),
            ("written_at", "excluded.written_at"),
            ("turn_after", "excluded.turn_after"),
            ("held_until", "excluded.held_until"),
            ("expires_at", "excluded.expires_at"),
        ];
        let mut statements = vec![format!(
            "INSERT INTO {table} ({COLUMNS}) VALUES {} {}",
            rows.join(", "),
            Db::on_conflict(table, "id", &changes, "TRUE"),
        )];
        let plain = locked.buckets.values().find(|it| it.key.is_none());
        if let Some((report, permits)) = locked.report.zip(plain) {
            statements.push(report.update::<Db>(
                &self.tables.reports,
                locked.name,
                permits,
                now,
            )?);
        }
        // Two copies of a message can be in one transaction, and PostgreSQL changes a row only once for a statement.
        let waits = locked
            .queued
            .iter()
            .zip(0..)
            .map(|(&(bucket, message, delay), number)| {
                let [id, consumer] = [&*message.id, message.consumer].map(Db::text_literal);
                let (place, due) = (at(number - micros(message.head_start)), at(micros(delay)));
                let row = format!("({id}, {consumer}, '{bucket}', {name}, {place}, {now}, {due})");
                ((&message.id, message.consumer, bucket), row)
            });
        let (waits, table) = (BTreeMap::from_iter(waits), &self.tables.limit_waits);
        if !waits.is_empty() {
            let changes = [
                ("written_at", "excluded.written_at"),
                ("due_at", "excluded.due_at"),
            ];
            statements.push(format!(
                "INSERT INTO {table} (message_id, consumer_name, limit_id, limit_name, place, written_at, due_at) \
                 VALUES {} {}",
                list(waits.into_values(), |row| row),
                Db::on_conflict(table, "message_id, consumer_name, limit_id", &changes, "TRUE"),
            ));
        }
        run::<Db>(self.conn, statements.join("; ")).await
    }

    /// Ends the hold of a bucket. Returns `false` if it has none.
    #[cfg(feature = "admin")]
    pub(crate) async fn end_hold(&mut self, name: &str, bucket: &Bucket) -> sqlx::Result<bool> {
        let mut locked = self.lock(name, None, &[bucket]).await?;
        let was_held = locked.permits(bucket).end_hold();
        self.write(locked).await.and(Ok(was_held))
    }

    /// Deletes the buckets that are idle, and any queues that they still have, which no process has served. Returns `true`
    /// if there may be more.
    pub(crate) async fn remove_idle(&mut self) -> sqlx::Result<bool> {
        let (table, waits) = (self.table, &self.tables.limit_waits);
        let select = format!(
            "SELECT id, turn_after FROM {table} WHERE expires_at < {} LIMIT {MAX_REMOVED} {}",
            now::<Db>(),
            Db::SKIP_LOCKED,
        );
        let (rows, mut deletes) = (all_rows::<Db>(self.conn, select).await?, Vec::new());
        let mut with_queues = Vec::new();
        for row in &rows {
            let id = Db::text_literal(&row.text(0)?);
            deletes.push(format!("DELETE FROM {table} WHERE id = {id}"));
            with_queues.extend(row.optional_integer(1)?.and(Some(id)));
        }
        if !with_queues.is_empty() {
            deletes.push(format!(
                "DELETE FROM {waits} WHERE limit_id IN ({})",
                with_queues.join(", ")
            ));
        }
        if !deletes.is_empty() {
            run::<Db>(self.conn, by_index::<Db>(&deletes.join("; "))).await?;
        }
        Ok(rows.len() == MAX_REMOVED)
    }
}
