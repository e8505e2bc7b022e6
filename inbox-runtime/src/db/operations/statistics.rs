//! Measures the tables. Counts are capped, and nothing is locked.

use std::io;
use std::time::{Duration, SystemTime};

use inbox_core::schema::TableKind;
use serde::{Deserialize, Serialize};

use super::retention::{Bookmark, Bookmarks, Expiry, PurgeTarget, is_needed, oldest_rows};
use crate::db::database::Storage;
use crate::db::driver::dialect::{Dialect, age, count_up_to, time_literal};
use crate::db::driver::query::{Query, one_row};
use crate::db::driver::rows::rows;
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::microseconds;
use crate::db::tables::claim::{self, BY_KEY, ClaimKey};
use crate::db::tables::consumers::ConsumerRows;
use crate::db::tables::outbox::OutboxSize;
use crate::db::tables::reports::ReportRows;
use crate::db::tables::ticks::{and_is_none_of, last_ticks};

const MAX_COUNT: u64 = OutboxSize::MAX_COUNT;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableSize {
    /// The table's name, without its schema.
    pub(crate) name: String,
    /// The exact count up to [`OutboxSize::MAX_COUNT`], and the database's estimate above that.
    pub(crate) rows: u64,
    /// The size including indexes.
    pub(crate) bytes: u64,
    /// The longest retention of any owner's rows.
    pub(crate) retention: Option<Duration>,
    /// The longest time for which any owner's oldest row has been expired.
    pub(crate) purge_lag: Option<Duration>,
    /// The age of the oldest row that the purge may delete once it expires.
    pub(crate) oldest: Option<Duration>,
}

rows! {
    /// The statistics queries on one connection.
    StatisticsRows
}

impl<Db: Storage> StatisticsRows<'_, Db> {
    /// Measures the tables that grow. This needs a transaction, and changes the planner's settings for the rest of it.
    pub(crate) async fn sizes(&mut self, expiries: &[Expiry]) -> sqlx::Result<Vec<TableSize>> {
        let (tables, mut sizes) = (self.tables, Vec::new());
        // Counting distributed claims would wait for as long as one of their nodes is frozen.
        if tables.tenant.is_some()
            && let Some(outage) = Db::node_outage(self.conn).await?
        {
            return Err(io::Error::other(outage).into());
        }
        for (kind, expiring) in [
            (TableKind::Processed, Some(PurgeTarget::Claims)),
            (TableKind::Messages, Some(PurgeTarget::Stored)),
            (TableKind::Outbox, Some(PurgeTarget::Sent)),
            (TableKind::Steps, Some(PurgeTarget::Steps)),
            (TableKind::Attempts, Some(PurgeTarget::Attempts)),
            (TableKind::DeadLetters, None),
        ] {
            let (table, name) = (
                &Db::quoted_table(&tables.plain, kind),
                tables.plain.name(kind),
            );
            let count = format!("SELECT {}", count_up_to(MAX_COUNT, table));
            let found = one_row::<Db>(self.conn, count).await?;
            let size = Query::<Db>::new(Db::size_of(self.statements, table))
                .text(tables.plain.schema_name())
                .text(name);
            let size = size.uncached().one(self.conn).await?;
            // Without statistics, the estimate is NULL, or -1 on PostgreSQL.
            let estimate = size.optional_integer("row_count")?.unwrap_or(0);
            let measured = TableSize {
                name: name.to_owned(),
                rows: match found.integer(0)? {
                    MAX_COUNT => MAX_COUNT.max(estimate.max(0).unsigned_abs()),
                    counted => counted,
                },
                // On Citus, this is a sum over the nodes that report a shard, and NULL if none does.
                bytes: size.optional_as("bytes")?.unwrap_or(0),
                retention: None,
                purge_lag: None,
                oldest: None,
            };
            sizes.push((measured, expiring));
        }
        let bookmarks = ReportRows::<Db>::new(self.conn, self.statements)
            .latest()
            .await?;
        for (table, expiring) in &mut sizes {
            let own = expiries.iter().filter(|it| Some(it.rows) == *expiring);
            self.measure_ages(table, &Vec::from_iter(own.cloned()), &bookmarks)
                .await?;
        }
        let mut sizes = Vec::from_iter(sizes.into_iter().map(|(table, _)| table));
        if expiries.iter().any(|expiry| expiry.has_partitions) {
            sizes.insert(1, self.partitioned_size(expiries).await?);
        }
        Ok(sizes)
    }

    /// Adds up the partitions. Their purge lag shows if nobody drops them.
    async fn partitioned_size(&mut self, expiries: &[Expiry]) -> sqlx::Result<TableSize> {
        let partitions = Db::partitions(self.conn, self.statements).await?;
        let since = |time: SystemTime| time.elapsed().unwrap_or_default();
        let partitioned = expiries.iter().filter(|expiry| expiry.has_partitions);
        Ok(TableSize {
            name: self.tables.plain.name(TableKind::Partitioned).to_owned(),
            rows: partitions.iter().map(|it| it.rows).sum(),
            bytes: partitions.iter().map(|it| it.bytes).sum(),
            retention: partitioned.map(|expiry| expiry.retention).max(),
            purge_lag: partitions
                .iter()
                .filter_map(|it| it.expires_at)
                .min()
                .map(since),
            oldest: partitions
                .iter()
                .filter(|it| it.rows > 0)
                .map(|it| since(it.start))
                .max(),
        })
    }

    /// Sets a table's retention, its purge lag and the age of its oldest row, each to the maximum of its owners.
    async fn measure_ages(
        &mut self,
        table: &mut TableSize,
        expiries: &[Expiry],
        bookmarks: &Bookmarks,
    ) -> sqlx::Result<()> {
        let times = oldest_rows::<Db>(self.conn, self.statements, expiries, |_| Duration::ZERO);
        let (times, now) = (times.await?, Db::now(self.conn).await?);
        for (expiry, time) in expiries.iter().zip(times) {
            let lag =
                |age: Option<Duration>| age.unwrap_or_default().saturating_sub(expiry.max_age());
            let mut oldest = time.map(|time| now.duration_since(time).unwrap_or_default());
            // An expired row may still be needed. That takes another query, unless it cannot change a maximum.
            if !lag(oldest).is_zero()
                && (oldest > table.oldest || Some(lag(oldest)) > table.purge_lag)
            {
                oldest = self.oldest(expiry, bookmarks.get(&expiry.name())).await?;
            }
            table.retention = table.retention.max(Some(expiry.retention));
            table.purge_lag = table.purge_lag.max(Some(lag(oldest)));
            table.oldest = table.oldest.max(oldest);
        }
        Ok(())
    }

    /// Returns the age of an owner's oldest row, apart from the expired ones that are needed or that the purge has
    /// kept. Finds nothing if the first 1,000 all are.
    async fn oldest(
        &mut self,
        expiry: &Expiry,
        kept: Option<&Bookmark>,
    ) -> sqlx::Result<Option<Duration>> {
        let (table, time) = expiry.rows.table_and_time(self.tables);
        let is_new = kept.map(|it| format!("AND {time} >= {}", time_literal::<Db>(it.until)));
        let select = Query::<Db>::new(format!(
            "SELECT {age} FROM (SELECT {columns}, {time} AS since FROM {table} \
                 WHERE {is_owned} {is_new} AND {time} <= {now} ORDER BY {time} LIMIT 1000) AS old \
             WHERE since > {cutoff} OR NOT {is_needed} ORDER BY since LIMIT 1",
            age = age::<Db>("since"),
            columns = expiry.rows.columns(),
            is_owned = expiry.selects("$1"),
            is_new = is_new.unwrap_or_default(),
            now = Db::CURRENT_TIME,
            cutoff = Db::now_plus(&format!("(-{})", expiry.max_age().as_micros())),
            is_needed = is_needed(expiry.rows, self.tables),
        ));
        let select = select.id(expiry.consumer.as_deref()).uncached();
        let row = select.optional(self.conn).await?;
        row.map(|row| row.age(0)).transpose()
    }

    /// Counts an owner's rows that are older than `cutoff` and not needed. Also returns whether it has stopped
    /// after examining `limit` rows.
    pub(crate) async fn expired(
        &mut self,
        expiry: &Expiry,
        cutoff: SystemTime,
        limit: u64,
    ) -> sqlx::Result<(u64, bool)> {
        let (table, time) = expiry.rows.table_and_time(self.tables);
        let ahead = format!(
            "({} - ({}))",
            microseconds(cutoff).saturating_sub(expiry.margin.as_micros()),
            Db::epoch_microseconds(Db::CURRENT_TIME)
        );
        // `old` is a subquery, because Citus cannot look up plain tables while it scans a distributed one.
        let rows = format!(
            "(SELECT {} FROM {table} WHERE {} AND {time} < {} LIMIT {limit}) AS old",
            expiry.rows.columns(),
            expiry.selects("$1"),
            Db::now_plus(&ahead)
        );
        let select = Query::<Db>::new(format!(
            "SELECT count(*) AS examined, count(CASE WHEN NOT {} THEN 1 END) AS unneeded FROM {rows}",
            is_needed(expiry.rows, self.tables)
        ));
        let select = select.id(expiry.consumer.as_deref()).uncached();
        let row = select.one(self.conn).await?;
        Ok((
            row.integer("unneeded")?,
            row.integer::<u64>("examined")? == limit,
        ))
    }

    /// Returns `true` if a consumer has a row without an id, or a message has been dead-lettered without one `since`.
    pub(crate) async fn has_unidentified(
        &mut self,
        consumer: &str,
        since: SystemTime,
    ) -> sqlx::Result<bool> {
        let TableNames {
            messages,
            dead_letters,
            ..
        } = self.tables;
        let select = Query::<Db>::new(format!(
            "SELECT 1 FROM {messages} WHERE message_id IS NULL AND consumer_name = $1 \
             UNION ALL SELECT 1 FROM {dead_letters} WHERE message_id IS NULL AND last_failed_at >= {} LIMIT 1",
            time_literal::<Db>(since),
        ));
        Ok(select
            .uncached()
            .id(consumer)
            .optional(self.conn)
            .await?
            .is_some())
    }

    /// Returns `true` if a consumer has a claim, a row or a dead letter with this id.
    pub(crate) async fn knows(&mut self, key: ClaimKey<'_>) -> sqlx::Result<bool> {
        // A row may become a dead letter or a claim meanwhile, so it comes first.
        for table in [&self.tables.messages, &self.tables.dead_letters] {
            let select = key.query::<Db>(format!("SELECT 1 FROM {table} WHERE {BY_KEY} LIMIT 1"));
            if select.uncached().optional(self.conn).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(claim::select::<Db>(self.conn, self.tables, key, "1")
            .await?
            .is_some())
    }

    /// Returns `true` if no table has a message that was sent at `time`, although its consumer has an older claim.
    ///
    /// That claim shows that the consumer already existed, and that the purge has not reached `time`. The last
    /// tick of another schedule does not, because the purge keeps it.
    pub(crate) async fn is_missed(
        &mut self,
        key: ClaimKey<'_>,
        time: SystemTime,
    ) -> sqlx::Result<bool> {
        if self.knows(key).await? {
            return Ok(false);
        }
        let (processed, partitioned) = (&self.tables.processed, &self.tables.partitioned);
        let mut records = ConsumerRows::<Db>::new(self.conn, self.statements);
        let record = records.get(key.consumer).await?;
        let mut others =
            last_ticks::<Db>(self.conn, processed, key.consumer, &record.id_rules).await?;
        others.retain(|tick| !key.message_id.encoded().starts_with(&tick.prefix));
        let mut searches = vec![(processed, "received_at", and_is_none_of::<Db>(&others))];
        if record.partitioned_from.is_some() {
            searches.push((partitioned, "created_at", String::new()));
        }
        for (table, column, condition) in searches {
            let older = Query::<Db>::new(format!(
                "SELECT 1 FROM {table} WHERE consumer_name = $1 AND {column} < {time} AND received_at < {time}\
                 {condition} ORDER BY {column} LIMIT 1",
                time = time_literal::<Db>(time),
            ));
            let older = older.id(key.consumer).uncached();
            if older.optional(self.conn).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
