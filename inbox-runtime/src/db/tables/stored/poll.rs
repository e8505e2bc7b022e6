//! Finds the messages that are due. Each statement runs outside any transaction.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime};

use super::lease::{is_due, is_expired};
use super::rows::StoredRows;
use super::subscriptions::Subscriptions;
use crate::db::driver::checkout::limited;
use crate::db::driver::dialect::{Dialect, by_index, list};
use crate::db::driver::query::all_rows;
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::from_micros;
use crate::db::tables::position::{Position, due_time};
use crate::db::tables::standbys::{RecordedStandbys, Standbys};
use crate::db::values::owner::Owner;
use crate::db::values::status::IS_CLAIMED;
use crate::db::values::status::MessageStatus::Pending;

/// The result of polling the messages table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Poll {
    /// The database's time.
    pub(crate) now: SystemTime,
    /// Where the next poll can resume.
    pub(crate) horizon: Position,
    /// Whether the reaper has work: an expired lease, or an ordering key that was not advanced.
    pub(crate) has_stale: bool,
    /// For each consumer, the positions of its first due new message and of its first due retry.
    pub(crate) first_due: Vec<[Option<Position>; 2]>,
    /// The consumers that an operator has paused.
    pub(crate) paused: BTreeSet<String>,
    pub(crate) standbys: RecordedStandbys,
    /// The consumers whose circuit breakers an operator has ever closed, each with the last time.
    pub(crate) breaker_closings: BTreeSet<(String, SystemTime)>,
    /// The revision of the builds' records.
    pub(crate) builds: i64,
    /// The time until the next message of any of the consumers is due.
    pub(crate) next_due: Option<Duration>,
}

/// On MySQL, how long a row may have been due for the poll to look behind it, in microseconds.
const MAX_SCANNED_LAG: u32 = 1_000_000;

// These queries have no parameters, so they are planned for the table's current size and are safe behind a pooler.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// Checks for work without taking locks.
    ///
    /// Only messages that became due since `from` are found. Only a full poll looks for the reaper's work. A consumer
    /// without a record is left out until its process has written that again.
    pub(crate) async fn poll(
        &mut self,
        consumers: &[Subscriptions],
        from: Position,
    ) -> sqlx::Result<Poll> {
        Db::check_connection(self.conn, self.statements).await?;
        let hint = Db::due_index_hint(self.statements);
        let select = select_lanes::<Db>(self.tables, hint, consumers, from);
        let select = limited::<Db>(self.statements, &by_index::<Db>(&select));
        let rows = all_rows::<Db>(self.conn, select).await?;
        let first = rows.first().ok_or(sqlx::Error::RowNotFound)?;
        let now: i64 = first.integer("polled_at")?;
        let mut poll = Poll {
            now: from_micros(now),
            horizon: Position::horizon(now),
            has_stale: first.optional_integer("has_stale")? == Some(1),
            first_due: vec![[None; 2]; consumers.len()],
            paused: BTreeSet::new(),
            standbys: RecordedStandbys::new(),
            breaker_closings: BTreeSet::new(),
            builds: first.optional_integer("builds")?.unwrap_or(0),
            next_due: None,
        };
        let names = consumers.iter().map(|it| it.consumer.as_str());
        let mut lanes = HashMap::<_, _>::from_iter(names.zip(&mut poll.first_due));
        for row in &rows {
            // If no consumer has a record, the rows only carry the time.
            let Some(consumer) = row.optional_text("lane")? else {
                continue;
            };
            let Some(first_due) = lanes.get_mut(&*consumer) else {
                continue;
            };
            let is_paused = row.flag("is_paused")?;
            for column in ["first_at", "next_at"] {
                match row.optional_integer(column)? {
                    Some(time) if time > now => {
                        let wait = Duration::from_micros(time.abs_diff(now));
                        poll.next_due = Some(poll.next_due.map_or(wait, |it| it.min(wait)));
                    }
                    Some(time) if !is_paused => {
                        first_due[usize::from(row.flag("retries")?)]
                            .get_or_insert(Position::at(time));
                    }
                    _ => {}
                }
            }
            if let Some(time) = row.optional_time("closed_at")? {
                poll.breaker_closings.insert((consumer.clone(), time));
            }
            if let Some(required) = Standbys::read(row, "standbys")? {
                let owner = Owner::Consumer(consumer.clone());
                poll.standbys.insert(owner, required);
            }
            if is_paused {
                poll.paused.insert(consumer);
            }
        }
        Ok(poll)
    }
}

/// Selects two rows for each consumer: one for its new messages, and one for its retries.
///
/// `first_at` is the due time of the first message that this process can take or that is not due yet. If that one
/// is due, `next_at` is the time of the first that is not.
pub(in crate::db) fn select_lanes<Db: Dialect>(
    tables: &TableNames,
    hint: Option<&str>,
    consumers: &[Subscriptions],
    from: Position,
) -> String {
    let (table, now) = (&tables.messages, Db::CURRENT_TIME);
    let (records, builds) = (&tables.consumers, &tables.builds);
    let names = list(consumers, |it| Db::text_literal(&it.consumer));
    let has_stale = match from == Position::START {
        true => format!(
            "(SELECT 1 FROM {table} WHERE {IS_CLAIMED} AND {} ORDER BY claimed_at LIMIT 1)",
            is_expired::<Db>()
        ),
        false => "0".to_owned(),
    };
    // An operator may have postponed a row to a time that cannot be converted to a number, such as 'infinity'.
    let time = format!(
        "CASE WHEN next_attempt_at < {} THEN {} END",
        Db::now_plus("86400000000"),
        due_time::<Db>()
    );
    // Callers qualify the outer columns. A bare `retries` would mean the messages table's own column as soon as
    // somebody added one with that name, and the poll would find nothing.
    let first_where = |consumer: &str, is_retry: &str, condition: &str| {
        format!(
            "(SELECT {time} FROM {table} {} WHERE status = {Pending} AND consumer_name = {consumer} \
             AND is_retry = {is_retry} AND {condition} {} LIMIT 1)",
            hint.unwrap_or_default(),
            hint.map_or("ORDER BY next_attempt_at", |_| ""),
        )
    };
    let is_candidate = format!(
        "{} AND (next_attempt_at > {now} OR {} AND {})",
        from.since::<Db>(),
        is_due::<Db>(),
        Subscriptions::condition::<Db>(consumers),
    );
    // MySQL would read the whole backlog to get behind it. A later poll finds the message in time or soon after.
    let is_recent = hint.map(|_| format!("AND first_at > polled_at - {MAX_SCANNED_LAG}"));
    // The LIMIT keeps the server from repeating a subquery for each use of its column. The last column makes the
    // query fail on a read-only database, which then counts as unavailable.
    format!(
        "SELECT lanes.*, CASE WHEN first_at <= polled_at {is_recent} THEN {next} END AS next_at, \
             {has_stale} AS has_stale, (SELECT max(revision) FROM {builds}) AS builds, \
             (SELECT 1 FROM {table} WHERE FALSE {for_update}) AS unused \
         FROM ( \
             SELECT kinds.polled_at, recorded.consumer_name AS lane, kinds.retries, recorded.standbys, \
                 {closed_at} AS closed_at, \
                 CASE WHEN recorded.paused_at IS NULL THEN 0 ELSE 1 END AS is_paused, {first} AS first_at \
             FROM (SELECT {polled_at} AS polled_at, 0 AS retries UNION ALL SELECT {polled_at}, 1) AS kinds \
             LEFT JOIN {records} AS recorded ON recorded.consumer_name IN ({names}) LIMIT {limit} \
         ) AS lanes",
        is_recent = is_recent.unwrap_or_default(),
        first = first_where("recorded.consumer_name", "kinds.retries", &is_candidate),
        next = first_where(
            "lanes.lane",
            "lanes.retries",
            &format!("next_attempt_at > {now}")
        ),
        for_update = Db::FOR_UPDATE,
        closed_at = Db::epoch_microseconds("recorded.breaker_closed_at"),
        polled_at = Db::epoch_microseconds(now),
        limit = 2 * consumers.len().max(1),
    )
}
