//! Finds the messages that are due. Each statement runs outside any transaction.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use inbox_core::ConsumerName;

use super::lease::{is_due, is_expired};
use super::rows::StoredRows;
use crate::db::dialect::{Dialect, list};
use crate::db::driver::one_row;
use crate::db::time::moment;

/// The condition for leases and reminders. MySQL's index begins with the status.
const IS_CLAIMED: &str = "status IN ('processing', 'done', 'dead') AND claimed_at IS NOT NULL";

/// The result of polling the messages table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Poll {
    /// The database's time.
    pub(crate) now: SystemTime,
    /// Whether the reaper has work: an expired lease, or an ordering key that was not advanced.
    pub(crate) has_stale: bool,
    /// For each consumer, whether it has a due message.
    pub(crate) are_due: Vec<bool>,
    /// The consumers that an operator has paused.
    pub(crate) paused: BTreeSet<String>,
    /// The time until the next message of any of the consumers is due.
    pub(crate) next_due: Option<Duration>,
}

// These queries have no parameters, so they are planned for the table's current size and are safe behind a pooler.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// Checks for work without taking locks. A consumer of `None` stands for messages that are routed by their type.
    pub(crate) async fn poll(&mut self, consumers: &[Option<ConsumerName>]) -> sqlx::Result<Poll> {
        let (table, now, is_due) = (self.table, Db::CURRENT_TIME, is_due::<Db>());
        let records = &Db::table_names(self.statements).consumers;
        // An operator may have postponed a row to a time that cannot be converted to a number, such as 'infinity'.
        let in_a_day = Db::now_plus("86400000000");
        let of_each = list(consumers, |consumer| {
            let name = literal(consumer);
            let pending =
                format!("FROM {table} WHERE status = 'pending' AND consumer_name = {name}");
            format!(
                "(SELECT 1 {pending} AND {is_due} ORDER BY next_attempt_at LIMIT 1), \
                 (SELECT {time} {pending} AND next_attempt_at > {now} AND next_attempt_at < {in_a_day} \
                  ORDER BY next_attempt_at LIMIT 1), \
                 (SELECT 1 FROM {records} WHERE consumer_name = {name} AND paused_at IS NOT NULL)",
                time = Db::epoch_microseconds("next_attempt_at"),
            )
        });
        // The last column makes the query fail on a read-only database, which then counts as unavailable.
        let select = format!(
            "SELECT {time}, (SELECT 1 FROM {table} WHERE {IS_CLAIMED} AND {is_expired} ORDER BY claimed_at LIMIT 1), \
             {of_each}, (SELECT 1 FROM {table} WHERE FALSE {for_update})",
            is_expired = is_expired::<Db>(),
            for_update = Db::FOR_UPDATE,
            time = Db::epoch_microseconds(now),
        );
        let row = one_row::<Db>(self.conn, select).await?;
        let (mut are_due, mut times, mut paused) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (consumer, column) in consumers.iter().zip((2..).step_by(3)) {
            let is_paused = row.flag(column + 2)?;
            are_due.push(row.flag(column)? && !is_paused);
            times.extend(row.optional_integer(column + 1)?.map(moment));
            paused.extend(
                consumer
                    .iter()
                    .filter(|_| is_paused)
                    .map(ToString::to_string),
            );
        }
        let now = moment(row.integer(0)?);
        Ok(Poll {
            now,
            has_stale: row.flag(1)?,
            are_due,
            paused,
            next_due: times
                .iter()
                .filter_map(|time| time.duration_since(now).ok())
                .min(),
        })
    }
}

/// Quotes a consumer's name, which never needs escaping.
fn literal(consumer: &Option<ConsumerName>) -> String {
    format!("'{}'", consumer.as_ref().map_or("", ConsumerName::as_str))
}
