//! Gives the first messages of a limit's queues their turns, by making their rows due.

use std::collections::BTreeMap;
use std::time::Duration;

use super::locked::LockedLimit;
use super::rows::{LimitRows, PARKING_TIME, now, read_permits};
use crate::db::driver::dialect::{Dialect, by_index, has_id, list, only_if};
use crate::db::driver::query::all_rows;
use crate::db::tables::stored::StoredRows;
use crate::db::values::permits::{GRACE, Permits, TURNS_AHEAD, WAKE_TIME};
use crate::db::values::status::MessageStatus::Pending;

/// The limits of one transaction, for which the steps of its buckets have to wait.
const MAX_BUCKETS: usize = 100;
const MAX_TURNS: u64 = 4_000;

/// About this many turns share a due time, and so a poll and a lease. Their messages then wait in memory.
const TURNS_PER_WAKE: i64 = 5;
const WAKE_INTERVALS: [i64; 2] = [20_000, 500_000];

/// A row that is overdue for longer does not show that its consumer is stuck, because no process may have its handler.
const MAX_OVERDUE: i64 = 30_000_000;

/// The queue of one consumer at one bucket, with its first messages.
struct Queue {
    bucket: String,
    consumer: String,
    /// The condition for its rows.
    rows: String,
    first: Vec<Wait>,
}

struct Wait {
    /// The position of its queue.
    queue: usize,
    /// The id of its message's row.
    row: i64,
    message_id: String,
    place: i64,
}

impl<Db: Dialect> LimitRows<'_, Db> {
    /// Returns the positions of the limits that need turns. Each has its name and its interval.
    pub(crate) async fn needing_turns(
        &mut self,
        limits: &[(&str, Duration)],
    ) -> sqlx::Result<Vec<usize>> {
        let selects = Vec::from_iter(limits.iter().enumerate().map(
            |(number, &(name, interval))| {
                let condition = needs_turns::<Db>(name, interval, TURNS_AHEAD);
                format!(
                    "SELECT {number} FROM {} WHERE {condition} LIMIT 1",
                    self.table
                )
            },
        ));
        let rows = all_rows::<Db>(self.conn, by_index::<Db>(&selects.join("; "))).await?;
        rows.iter().map(|row| row.integer(0)).collect()
    }

    /// Gives out the turns of a limit for the time `ahead`. Returns `true` if more of its buckets may need some.
    pub(crate) async fn give_turns(
        &mut self,
        name: &str,
        interval: Duration,
        ahead: Duration,
    ) -> sqlx::Result<bool> {
        let mut consumers = self.queued_consumers(name).await?;
        let stuck = self.stuck(&consumers).await?;
        consumers.retain(|it| !stuck.contains(it));
        let only_for = (!stuck.is_empty()).then_some(&*consumers);
        if only_for.is_some_and(<[_]>::is_empty) {
            return Ok(false);
        }
        let mut locked = self
            .lock_needing_turns(name, interval, ahead, only_for)
            .await?;
        let count = locked.buckets.len();
        if count == 0 {
            return Ok(false);
        }
        let wanted = |permits: &Permits| permits.free_turns(ahead).min(MAX_TURNS / count as u64);
        let queues = self.read_queues(&locked, &stuck, wanted).await?;
        let mut turns = Vec::new();
        for (bucket, permits) in &mut locked.buckets {
            let own = queues.iter().filter(|it| it.bucket == *bucket);
            let own = own
                .map(|it| (it.consumer.as_str(), it.first.iter()))
                .collect();
            let given = permits.give_turns(wanted(permits), own);
            turns.extend(
                given
                    .into_iter()
                    .map(|(wait, at)| (wait, at, permits.held_until())),
            );
        }
        self.wake(&turns, locked.now).await?;
        let woken = Vec::from_iter(turns.iter().map(|(wait, ..)| *wait));
        self.shorten(&mut locked, &queues, &woken).await?;
        self.write(locked).await.and(Ok(count == MAX_BUCKETS))
    }

    /// Returns the consumers that have a queue at this limit, without reading those queues.
    pub(super) async fn queued_consumers(&mut self, limit: &str) -> sqlx::Result<Vec<String>> {
        let mut found = Vec::<String>::new();
        loop {
            let select = format!(
                "SELECT consumer_name FROM {} WHERE limit_name = {} AND consumer_name > {} \
                 ORDER BY limit_name, consumer_name LIMIT 1",
                self.tables.limit_waits,
                Db::text_literal(limit),
                Db::text_literal(found.last().map_or("", String::as_str)),
            );
            match all_rows::<Db>(self.conn, by_index::<Db>(&select))
                .await?
                .pop()
            {
                Some(row) => found.push(row.text(0)?),
                None => return Ok(found),
            }
        }
    }

    /// Returns the consumers whose turns would go unused: they are paused, or have not leased the rows that are due.
    async fn stuck(&mut self, consumers: &[String]) -> sqlx::Result<Vec<String>> {
        let [from, to] = [MAX_OVERDUE, GRACE].map(|ago| Db::now_plus(&format!("-{ago}")));
        let selects = Vec::from_iter(consumers.iter().map(|consumer| {
            format!(
                "SELECT consumer_name FROM {} AS recorded WHERE consumer_name = {name} AND (paused_at IS NOT NULL OR ( \
                     SELECT 1 FROM {} WHERE status = {Pending} AND consumer_name = {name} AND is_retry = 1 \
                     AND next_attempt_at BETWEEN {from} AND {to} LIMIT 1) = 1)",
                self.tables.consumers,
                self.tables.messages,
                name = Db::text_literal(consumer),
            )
        }));
        if selects.is_empty() {
            return Ok(Vec::new());
        }
        let rows = all_rows::<Db>(self.conn, by_index::<Db>(&selects.join("; "))).await?;
        rows.iter().map(|row| row.text(0)).collect()
    }

    /// Locks the buckets that need turns most, unless another process has them. `only_for` names consumers, one of which
    /// must have a queue there.
    async fn lock_needing_turns<'a>(
        &mut self,
        name: &'a str,
        interval: Duration,
        ahead: Duration,
        only_for: Option<&[String]>,
    ) -> sqlx::Result<LockedLimit<'a>> {
        let mut condition = needs_turns::<Db>(name, interval, ahead);
        if let Some(consumers) = only_for {
            condition += &format!(
                " AND (SELECT 1 FROM {} AS wait WHERE wait.limit_name = bucket.limit_name \
                 AND wait.consumer_name IN ({}) AND wait.limit_id = bucket.id LIMIT 1) = 1",
                self.tables.limit_waits,
                list(consumers, |it| Db::text_literal(it)),
            );
        }
        let select = format!(
            "SELECT id, state, written_at FROM {} AS bucket WHERE {condition} ORDER BY turn_after LIMIT {MAX_BUCKETS} {}",
            self.table,
            Db::SKIP_LOCKED,
        );
        let rows = all_rows::<Db>(self.conn, by_index::<Db>(&select)).await?;
        let (now, mut buckets) = (self.now().await?, BTreeMap::new());
        for row in rows {
            let mut permits = read_permits(&row, now)?;
            permits.set_interval(interval);
            buckets.insert(row.text("id")?, permits);
        }
        Ok(LockedLimit {
            name,
            now,
            buckets,
            report: None,
            queued: Vec::new(),
        })
    }

    /// Reads as many messages of each queue as its bucket has turns, and one more, which shows that it goes on.
    async fn read_queues(
        &mut self,
        locked: &LockedLimit<'_>,
        stuck: &[String],
        wanted: impl Fn(&Permits) -> u64,
    ) -> sqlx::Result<Vec<Queue>> {
        let (row, name) = (self.of_queued_message("id"), Db::text_literal(locked.name));
        let (mut queues, mut selects) = (Vec::new(), Vec::new());
        for (bucket, permits) in &locked.buckets {
            for consumer in permits
                .queues()
                .filter(|name| !stuck.iter().any(|it| it == name))
            {
                let [consumer_name, id] = [consumer, bucket].map(Db::text_literal);
                let rows = format!(
                    "limit_name = {name} AND consumer_name = {consumer_name} AND limit_id = {id}"
                );
                selects.push(format!(
                    "SELECT {}, {row}, message_id, place FROM {} AS wait WHERE {rows} AND {row} IS NOT NULL \
                     ORDER BY place LIMIT {}",
                    queues.len(),
                    self.tables.limit_waits,
                    wanted(permits) + 1,
                ));
                queues.push(Queue {
                    bucket: bucket.clone(),
                    consumer: consumer.to_owned(),
                    rows,
                    first: Vec::new(),
                });
            }
        }
        if !selects.is_empty() {
            for row in all_rows::<Db>(self.conn, by_index::<Db>(&selects.join("; "))).await? {
                let queue: usize = row.integer(0)?;
                let found = queues.get_mut(queue).ok_or(sqlx::Error::RowNotFound)?;
                found.first.push(Wait {
                    queue,
                    row: row.integer(1)?,
                    message_id: row.text(2)?,
                    place: row.integer(3)?,
                });
            }
        }
        Ok(queues)
    }

    /// Makes each message due shortly before its turn. That has its time, and the end of its bucket's hold.
    async fn wake(&mut self, turns: &[(&Wait, i64, i64)], now: i64) -> sqlx::Result<()> {
        let times = turns.iter().map(|(_, at, _)| *at);
        let (Some(first), Some(last)) = (times.clone().min(), times.max()) else {
            return Ok(());
        };
        let [shortest, longest] = WAKE_INTERVALS;
        let interval =
            ((last - first) / (turns.len() as i64 - 1).max(1)).saturating_mul(TURNS_PER_WAKE);
        let interval = interval.clamp(shortest, longest);
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for &(wait, at, held_until) in turns {
            // A handler without steps takes no permit, so only this keeps it from running during the hold.
            let due = (at - (at - first) % interval - WAKE_TIME).max(held_until);
            groups.entry(due).or_default().push(wait.row);
        }
        for (due, rows) in groups {
            let due = Db::from_epoch(&now.saturating_add(due).to_string());
            let changes = format!("next_attempt_at = {due}, requested_until = {due}");
            let rows = only_if(
                &has_id(rows),
                &format!("status = {Pending} AND next_attempt_at > {due}"),
            );
            StoredRows::<Db>::new(self.conn, self.statements)
                .update_unlocked(&changes, &rows)
                .await?;
        }
        Ok(())
    }

    /// Removes the `woken` messages from their queues, and those ahead of them that no longer wait.
    async fn shorten(
        &mut self,
        locked: &mut LockedLimit<'_>,
        queues: &[Queue],
        woken: &[&Wait],
    ) -> sqlx::Result<()> {
        let (table, mut statements) = (&self.tables.limit_waits, Vec::new());
        for (number, queue) in queues.iter().enumerate() {
            let own = Vec::from_iter(woken.iter().filter(|it| it.queue == number));
            let (rows, next) = (&queue.rows, queue.first.get(own.len()));
            statements.push(format!(
                "DELETE FROM {table} WHERE {rows} AND place <= {before} AND CASE WHEN message_id IN ({}) \
                 OR place < {before} AND written_at NOT BETWEEN {} AND {} THEN 1 ELSE 0 END = 1",
                list(own, |it| Db::text_literal(&it.message_id)),
                locked.now - PARKING_TIME,
                locked.now,
                before = next.map_or(i64::MAX, |it| it.place),
            ));
            if next.is_none() {
                statements.push(format!(
                    "SELECT {number}, count(*) FROM {table} WHERE {rows}"
                ));
            }
        }
        if statements.is_empty() {
            return Ok(());
        }
        for row in all_rows::<Db>(self.conn, by_index::<Db>(&statements.join("; "))).await? {
            let queue = queues
                .get(row.integer::<usize>(0)?)
                .ok_or(sqlx::Error::RowNotFound)?;
            if let Some(permits) = locked.buckets.get_mut(&queue.bucket) {
                permits.set_queued(&queue.consumer, row.integer(1)?);
            }
        }
        Ok(())
    }
}

/// Returns the condition for the buckets of a limit whose turns do not nearly cover the time `ahead`.
fn needs_turns<Db: Dialect>(name: &str, interval: Duration, ahead: Duration) -> String {
    let until = Permits::needs_turns_until(interval, ahead.saturating_sub(TURNS_AHEAD));
    format!(
        "limit_name = {} AND turn_after <= {} + ({until})",
        Db::text_literal(name),
        now::<Db>()
    )
}
