//! Finds the messages that are due. Each statement runs outside any transaction.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use super::lease::{is_due, is_expired};
use super::rows::StoredRows;
use super::subscriptions::Subscriptions;
use crate::db::driver::dialect::{Dialect, list};
use crate::db::driver::query::one_row;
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
    /// The time until the next message of any of the consumers is due.
    pub(crate) next_due: Option<Duration>,
}

// These queries have no parameters, so they are planned for the table's current size and are safe behind a pooler.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// Checks for work without taking locks.
    ///
    /// Only messages that became due since `from` are found. Only a full poll looks for the reaper's work.
    pub(crate) async fn poll(
        &mut self,
        consumers: &[Subscriptions],
        from: Position,
    ) -> sqlx::Result<Poll> {
        let (due_time, since) = (due_time::<Db>(), from.since::<Db>());
        let (table, now, is_due) = (self.table, Db::CURRENT_TIME, is_due::<Db>());
        let records = &Db::table_names(self.statements).consumers;
        // An operator may have postponed a row to a time that cannot be converted to a number, such as 'infinity'.
        let in_a_day = Db::now_plus("86400000000");
        let of_each = list(consumers, |subscriptions| {
            let (name, is_subscribed) = (
                Db::text_literal(&subscriptions.consumer),
                subscriptions.condition::<Db>(),
            );
            let first_and_next = list([0, 1], |is_retry| {
                let pending = format!(
                    "FROM {table} WHERE status = {Pending} AND consumer_name = {name} AND is_retry = {is_retry}"
                );
                format!(
                    "(SELECT {due_time} {pending} AND {is_due} AND {since} AND {is_subscribed} \
                      ORDER BY next_attempt_at LIMIT 1), \
                     (SELECT {time} {pending} AND next_attempt_at > {now} AND next_attempt_at < {in_a_day} \
                      ORDER BY next_attempt_at LIMIT 1)",
                    time = Db::epoch_microseconds("next_attempt_at"),
                )
            });
            format!(
                "{first_and_next}, \
                 (SELECT 1 FROM {records} WHERE consumer_name = {name} AND paused_at IS NOT NULL), \
                 (SELECT {closed_at} FROM {records} WHERE consumer_name = {name}), \
                 (SELECT standbys FROM {records} WHERE consumer_name = {name})",
                closed_at = Db::epoch_microseconds("breaker_closed_at"),
            )
        });
        let has_stale = match from == Position::START {
            true => format!(
                "(SELECT 1 FROM {table} WHERE {IS_CLAIMED} AND {} ORDER BY claimed_at LIMIT 1)",
                is_expired::<Db>()
            ),
            false => "0".to_owned(),
        };
        // The last column makes the query fail on a read-only database, which then counts as unavailable.
        let select = format!(
            "SELECT {time}, {has_stale}, {of_each}, (SELECT 1 FROM {table} WHERE FALSE {for_update})",
            for_update = Db::FOR_UPDATE,
            time = Db::epoch_microseconds(now),
        );
        let row = one_row::<Db>(self.conn, select).await?;
        let (mut first_due, mut times, mut paused) = (Vec::new(), Vec::new(), BTreeSet::new());
        let mut standbys = RecordedStandbys::new();
        let mut breaker_closings = BTreeSet::new();
        for (Subscriptions { consumer, .. }, column) in consumers.iter().zip((2..).step_by(7)) {
            if let Some(time) = row.optional_integer(column + 5)? {
                breaker_closings.insert((consumer.clone(), from_micros(time)));
            }
            if let Some(required) = Standbys::read(&row, column + 6)? {
                standbys.insert(Owner::Consumer(consumer.clone()), required);
            }
            let is_paused = row.flag(column + 4)?;
            let due = [
                row.optional_integer(column)?,
                row.optional_integer(column + 2)?,
            ];
            first_due.push(due.map(|time| time.filter(|_| !is_paused).map(Position::at)));
            for next in [column + 1, column + 3] {
                times.extend(row.optional_integer(next)?.map(from_micros));
            }
            if is_paused {
                paused.insert(consumer.clone());
            }
        }
        let now = from_micros(row.integer(0)?);
        Ok(Poll {
            now,
            horizon: Position::horizon(row.integer(0)?),
            has_stale: row.flag(1)?,
            first_due,
            paused,
            standbys,
            breaker_closings,
            next_due: times
                .iter()
                .filter_map(|time| time.duration_since(now).ok())
                .min(),
        })
    }
}
