//! Finds the claim of each schedule's last tick, after which the schedule resumes. The purge keeps it, because ticks can
//! be further apart than the retention.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::db::driver::dialect::{Dialect, list};
use crate::db::driver::query::Query;

/// The last tick of one schedule that a consumer has processed.
pub(in crate::db) struct LastTick {
    /// The start of all the schedule's ids.
    pub(in crate::db) prefix: String,
    pub(in crate::db) id: String,
}

/// Returns the last tick in `table` of each schedule in a consumer's recorded `id_rules`.
pub(in crate::db) async fn last_ticks<Db: Dialect>(
    conn: &mut Db::Connection,
    table: &str,
    consumer: &str,
    id_rules: &str,
) -> sqlx::Result<Vec<LastTick>> {
    let mut ticks = Vec::new();
    for prefix in prefixes(id_rules) {
        // A colon sorts after every digit. With `=`, SQLite would read all of the consumer's claims and sort them.
        let end = format!("{prefix}:");
        let select = Query::<Db>::new(format!(
            "SELECT message_id FROM {table} WHERE message_id > $1 AND message_id < $2 AND NOT (consumer_name <> $3) \
             ORDER BY message_id DESC LIMIT 2"
        ));
        let select = select.uncached().id(&*prefix).id(&*end).id(consumer);
        let rows = select.all(conn).await?;
        let ids: sqlx::Result<Vec<_>> = rows.iter().map(|row| row.text(0)).collect();
        // `02:00Z` sorts after `02:00:30Z`.
        let last = ids?
            .into_iter()
            .max_by(|one, other| one.trim_end_matches('Z').cmp(other.trim_end_matches('Z')));
        ticks.extend(last.map(|id| LastTick { prefix, id }));
    }
    Ok(ticks)
}

#[cfg(feature = "cron")]
impl<Db: Dialect> super::consumers::ConsumerRows<'_, Db> {
    /// Returns the last tick that a consumer has processed from the schedule `name`.
    pub(crate) async fn last_tick_of(
        &mut self,
        row: &super::consumers::ConsumerRow,
        name: &str,
    ) -> sqlx::Result<Option<std::time::SystemTime>> {
        // No index finds an id in the partitions. Ticks that are rarer than this are cheap to send again.
        const SEARCHED_CLAIMS: u32 = 100_000;
        let recent = row.partitioned_from.map(|_| {
            format!(
                "(SELECT message_id, consumer_name FROM {} WHERE consumer_name = $3 \
                 ORDER BY created_at DESC LIMIT {SEARCHED_CLAIMS}) AS recent",
                self.tables.partitioned
            )
        });
        let mut ticks = Vec::new();
        for table in recent.iter().chain([&self.tables.processed]) {
            ticks.extend(last_ticks::<Db>(self.conn, table, &row.name, &row.id_rules).await?);
        }
        let time = |tick: LastTick| {
            let scope = tick.prefix.strip_suffix('@')?.strip_suffix(name)?;
            let is_own = scope.is_empty() || scope.find('/') == Some(scope.len() - 1);
            Some(
                tick.id
                    .strip_prefix(&tick.prefix)
                    .filter(|_| is_own)?
                    .to_owned(),
            )
        };
        let times = ticks
            .into_iter()
            .filter_map(time)
            .filter_map(|it| it.parse::<jiff::Timestamp>().ok());
        Ok(times.max().and_then(|it| it.try_into().ok()))
    }
}

/// Returns a condition that leaves out these ticks, beginning with `AND`, or nothing if there are none.
pub(in crate::db) fn and_is_none_of<Db: Dialect>(ticks: &[LastTick]) -> String {
    if ticks.is_empty() {
        return String::new();
    }
    let ids = list(ticks, |tick| Db::text_literal(&tick.id));
    format!(" AND message_id NOT IN ({ids})")
}

/// A schedule in a consumer's id rules.
pub(crate) struct RecordedSchedule {
    #[cfg(all(feature = "cron", feature = "admin"))]
    pub(crate) source: String,
    pub(crate) name: String,
    /// What precedes the name in its ids.
    pub(crate) scope: String,
}

pub(crate) fn schedules_in(id_rules: &str) -> Vec<RecordedSchedule> {
    let items: Vec<Value> = serde_json::from_str(id_rules).unwrap_or_default();
    let schedule = |rule: &Value| {
        let text = |name| rule.get(name).and_then(Value::as_str);
        Some(RecordedSchedule {
            #[cfg(all(feature = "cron", feature = "admin"))]
            source: text("source")?.to_owned(),
            name: text("id")?.strip_prefix("tick:")?.to_owned(),
            scope: text("scope")
                .map(|scope| format!("{scope}/"))
                .unwrap_or_default(),
        })
    };
    items.iter().filter_map(schedule).collect()
}

fn prefixes(id_rules: &str) -> BTreeSet<String> {
    let schedules = schedules_in(id_rules).into_iter();
    schedules
        .map(|it| format!("{}{}@", it.scope, it.name))
        .collect()
}
