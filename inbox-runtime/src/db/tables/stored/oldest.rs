//! Finds each consumer's oldest unfinished rows. No index has their age, so this reads bounded samples of the others.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::rows::StoredRows;
use crate::db::driver::dialect::{Dialect, has_id};
use crate::db::driver::query::{Query, all_rows};
use crate::db::driver::table_names::TableNames;
use crate::db::values::age::{Age, MAX_DELIBERATE_WAIT};
use crate::db::values::status::MessageStatus::{Pending, Processing, Stopped, Waiting};
use crate::db::values::status::{IS_CLAIMED, IS_NOT_OVER, IS_OPEN};

/// The number of rows in each sample.
const SAMPLE: u32 = 1_000;

/// One consumer's rows that have waited longest.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OldestRows {
    /// The ids and ages of up to three rows. They include the oldest, and an overdue one if the samples have any,
    /// whatever the threshold is.
    pub(crate) rows: Vec<(i64, Age)>,
    /// A head that is not due for a long time, and when the message that waits for it was stored.
    pub(crate) blocking: Option<(i64, SystemTime)>,
}

/// Returns the expression for the later of `time`, and of `other` if that is not NULL.
fn later(time: &str, other: &str) -> String {
    format!("CASE WHEN {other} > {time} THEN {other} ELSE {time} END")
}

/// Converts a time to microseconds. One before 1970 is read as 1970, because a report cannot hold it.
fn micros<Db: Dialect>(time: &str) -> String {
    format!(
        "CASE WHEN {time} > '1970-01-02' THEN {} ELSE 0 END",
        Db::epoch_microseconds(time)
    )
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Returns every consumer that has pending rows, even if its record was deleted.
    pub(in crate::db) async fn consumers_with_pending(&mut self) -> sqlx::Result<Vec<String>> {
        let select = format!(
            "SELECT consumer_name FROM {} WHERE status = {Pending} AND consumer_name > $1 \
             ORDER BY consumer_name LIMIT 1",
            self.table
        );
        let mut all = Vec::<String>::new();
        loop {
            let next = Query::<Db>::new(&*select).id(all.last().map_or("", String::as_str));
            match next.uncached().optional(self.conn).await? {
                Some(found) => all.push(found.text(0)?),
                None => return Ok(all),
            }
        }
    }

    /// Returns the consumer and the first row of keys that have no head, for example because somebody has deleted it.
    /// Such a row is neither pending nor leased, so no other sample has it.
    pub(in crate::db) async fn without_head(&mut self) -> sqlx::Result<Vec<(String, i64)>> {
        let first_rows = select_without_head::<Db>(self.table);
        let rows = all_rows::<Db>(self.conn, first_rows).await?;
        rows.iter()
            .map(|row| Ok((row.text(0)?, row.integer(1)?)))
            .collect()
    }

    /// Finds a consumer's oldest rows as of `now`. The samples also include the rows `without_head`, and those that the
    /// `previous` count has found. Among thousands of delayed rows, the oldest would otherwise be seen only when it is
    /// nearly due, and its alert would flicker.
    pub(in crate::db) async fn oldest(
        &mut self,
        consumer: &str,
        previous: Option<&OldestRows>,
        without_head: &[i64],
        now: SystemTime,
    ) -> sqlx::Result<OldestRows> {
        let is_ours = format!("consumer_name = {}", Db::text_literal(consumer));
        let mut known = Vec::from_iter(previous.iter().flat_map(|it| &it.rows).map(|(id, _)| *id));
        known.extend(without_head);
        let tables = self.tables;
        let select = select_oldest::<Db>(tables, &is_ours, known, without_head);
        let mut rows = Vec::new();
        for row in all_rows::<Db>(self.conn, select).await? {
            let age_of = |column| -> sqlx::Result<Duration> {
                Ok(now.duration_since(row.time(column)?).unwrap_or_default())
            };
            let age = Age {
                total: age_of("since_micros")?,
                unexcused: age_of("unexcused_micros")?,
                has_requested_wait: row.flag("has_requested_wait")?,
            };
            rows.push((row.integer("id")?, age));
        }
        let select = select_blocking::<Db>(tables, &is_ours);
        let blocking = match all_rows::<Db>(self.conn, select).await?.pop() {
            Some(row) => Some((row.integer(0)?, row.time(1)?)),
            None => None,
        };
        Ok(OldestRows { rows, blocking })
    }
}

/// Reads pending and leased rows in one statement, so that a retry cannot move from one sample to the other unseen.
pub(in crate::db) fn select_oldest<Db: Dialect>(
    tables: &TableNames,
    is_ours: &str,
    known: Vec<i64>,
    without_head: &[i64],
) -> String {
    let known = &format!(
        "{} AND {IS_OPEN} AND (status <> {Waiting} OR {})",
        has_id(known),
        has_id(without_head.iter().copied())
    );

    let (table, now) = (&tables.messages, Db::CURRENT_TIME);
    let letters = &tables.dead_letters;
    let pending = format!("status = {Pending} AND {is_ours} AND is_retry");
    let samples = [
        &format!("{pending} = 0 ORDER BY next_attempt_at"),
        &format!("{pending} = 1 ORDER BY next_attempt_at"),
        // The longer a message has failed, the longer its delay.
        &format!("{pending} = 1 ORDER BY next_attempt_at DESC"),
        &format!("{IS_CLAIMED} AND status = {Processing} AND {is_ours} ORDER BY claimed_at"),
        known,
    ]
    .map(|selection| {
        format!(
            "SELECT * FROM (SELECT id, consumer_name, status, stored_at, not_before, next_attempt_at, \
             delayed_since, requested_until, lost_leases, last_error, origin, origin_id FROM {table} \
             WHERE {selection} LIMIT {SAMPLE}) AS sample"
        )
    });
    // The replay of a message without an id keeps the time of its first failure in `delayed_since`.
    let received = format!(
        "COALESCE(CASE WHEN origin = 'replayed' \
             THEN (SELECT letter.replayed_at FROM {letters} AS letter WHERE letter.id = sampled.origin_id) \
             ELSE delayed_since END, stored_at)"
    );
    // Only the lease's holder knows whether that run has begun, and its timeout. It reports the row if it is overdue.
    let may_be_first_run = format!(
        "status = {Processing} AND next_attempt_at > {now} AND lost_leases = 0 \
         AND ((delayed_since IS NULL AND last_error IS NULL) OR requested_until >= stored_at)"
    );
    format!(
        "WITH sampled AS ({samples}), \
         dated AS (SELECT sampled.*, {since} AS since FROM sampled WHERE {is_ours}), \
         judged AS (SELECT id, since, \
             CASE WHEN {may_be_first_run} THEN {now} ELSE {after_request} END AS unexcused, \
             CASE WHEN requested_until IS NULL THEN 0 ELSE 1 END AS has_requested_wait \
             FROM dated WHERE since <= {now}), \
         ranked AS (SELECT judged.*, row_number() OVER (ORDER BY unexcused, id) AS by_unexcused, \
             row_number() OVER (PARTITION BY has_requested_wait ORDER BY since, id) AS by_age FROM judged) \
         SELECT id, has_requested_wait, {} AS since_micros, {} AS unexcused_micros \
         FROM ranked WHERE by_age = 1 OR by_unexcused = 1",
        micros::<Db>("since"),
        micros::<Db>("unexcused"),
        samples = samples.join(" UNION ALL "),
        since = later(&received, "not_before"),
        after_request = later("since", "requested_until"),
    )
}

/// Only the head of a key has an age, so a `not_before` in the wrong year would hide the messages behind it.
pub(in crate::db) fn select_blocking<Db: Dialect>(tables: &TableNames, is_ours: &str) -> String {
    let (table, now) = (&tables.messages, Db::CURRENT_TIME);
    let far_ahead = Db::now_plus(&MAX_DELIBERATE_WAIT.as_micros().to_string());
    let samples = [(0, "ASC"), (0, "DESC"), (1, "DESC")].map(|(is_retry, order)| {
        format!(
            "SELECT * FROM (SELECT id, ordering_key FROM {table} WHERE status = {Pending} AND {is_ours} \
             AND is_retry = {is_retry} AND next_attempt_at > {far_ahead} \
             ORDER BY next_attempt_at {order} LIMIT {SAMPLE}) AS sample"
        )
    });
    format!(
        "WITH sampled AS ({}), heads AS (SELECT id, \
             (SELECT CASE WHEN not_before IS NULL OR not_before <= {now} THEN stored_at END FROM {table} \
              WHERE {is_ours} AND ordering_key = sampled.ordering_key AND {IS_NOT_OVER} AND status = {Waiting} \
              ORDER BY id LIMIT 1) AS since FROM sampled WHERE ordering_key IS NOT NULL) \
         SELECT id, {} FROM heads WHERE since IS NOT NULL ORDER BY since, id LIMIT 1",
        samples.join(" UNION "),
        micros::<Db>("since"),
    )
}

pub(in crate::db) fn select_without_head<Db: Dialect>(table: &str) -> String {
    if Db::HAS_PARTIAL_INDEXES {
        // In this order a head precedes the rest of its key, so the limit cannot cut it off.
        format!(
            "SELECT consumer_name, min(id) AS first_id FROM ( \
                 SELECT id, consumer_name, ordering_key, status FROM {table} \
                 WHERE ordering_key IS NOT NULL AND {IS_NOT_OVER} \
                 ORDER BY consumer_name, ordering_key, status, id LIMIT {SAMPLE}) AS sample \
             GROUP BY consumer_name, ordering_key HAVING min(status) = {Waiting}"
        )
    } else {
        // Given a list of statuses, MySQL would read all rows of the key.
        let lacks_head = [Pending, Processing, Stopped].map(|status| {
            format!(
                "(SELECT head.id FROM {table} AS head WHERE head.ordering_key = queued.ordering_key \
                 AND head.consumer_name = queued.consumer_name AND head.status = {status} LIMIT 1) IS NULL"
            )
        });
        format!(
            "SELECT consumer_name, first_id FROM (SELECT consumer_name, ordering_key, min(id) AS first_id FROM ( \
                 SELECT id, consumer_name, ordering_key FROM {table} WHERE status = {Waiting} LIMIT {SAMPLE} \
             ) AS sample GROUP BY consumer_name, ordering_key) AS queued WHERE {}",
            lacks_head.join(" AND ")
        )
    }
}
