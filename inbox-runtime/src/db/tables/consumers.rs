//! The record of each consumer: its retention, its id rules, its standbys, and whether it is paused.
//!
//! The runtime bases its decisions on this record. Monitoring reports are only displayed, except for `holds.rs`.

use std::time::{Duration, SystemTime};

use super::standbys::Standbys;
use crate::db::driver::dialect::{Dialect, as_micros, time_literal};
use crate::db::driver::query::Query;
use crate::db::driver::table_names::TableNames;
use crate::db::values::dead_letter::DeadLetterReason::{InvalidId, InvalidTenant};
use crate::db::values::periods::Periods;

/// A row of the consumers table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ConsumerRow {
    pub(crate) name: String,
    /// A JSON array with the id rules that have started, and the changes that were accepted.
    pub(crate) id_rules: String,
    pub(crate) retention: RecordedRetention,
    /// The claim of a message that was created before this time may have been purged. It never decreases.
    pub(crate) watermark: Option<SystemTime>,
    /// Messages that were created at or after this time are claimed in partitions. It never decreases.
    pub(crate) partitioned_from: Option<SystemTime>,
    /// The period that each new partition covers.
    pub(crate) partition_period: Option<Duration>,
    /// The periods that have had a partition. They outlive their tables, so that a lost partition is noticed.
    pub(crate) partition_ranges: Periods,
    /// The standbys that any process has required since the last reset.
    pub(crate) standbys: Option<Standbys>,
    pub(crate) paused_at: Option<SystemTime>,
    pub(crate) paused_by: Option<String>,
}

/// How long rows are kept. A period is `None` until a process that is responsible for it has started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RecordedRetention {
    pub(crate) processed: Option<Duration>,
    pub(crate) stored: Option<Duration>,
}

/// The consumers table on one connection.
pub(crate) struct ConsumerRows<'c, Db: Dialect> {
    pub(super) conn: &'c mut Db::Connection,
    table: &'c str,
    pub(super) tables: &'c TableNames,
}

impl<'c, Db: Dialect> ConsumerRows<'c, Db> {
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        Self::in_tables(conn, Db::table_names(statements))
    }

    pub(in crate::db) fn in_tables(conn: &'c mut Db::Connection, tables: &'c TableNames) -> Self {
        Self {
            conn,
            table: &tables.consumers,
            tables,
        }
    }

    /// Returns all rows, sorted by name.
    pub(crate) async fn all(&mut self) -> sqlx::Result<Vec<ConsumerRow>> {
        let select = Query::<Db>::new(format!(
            "SELECT consumer_name, id_rules, processed_retention_secs, stored_retention_secs, \
             {}, paused_by, {}, {}, partition_secs, partition_ranges, standbys FROM {} ORDER BY consumer_name",
            as_micros::<Db>("paused_at"),
            as_micros::<Db>("watermark"),
            as_micros::<Db>("partitioned_from"),
            self.table,
        ));
        let mut all = Vec::new();
        for row in select.uncached().all(self.conn).await? {
            all.push(ConsumerRow {
                name: row.text("consumer_name")?,
                id_rules: row.text("id_rules")?,
                retention: RecordedRetention {
                    processed: row.optional_seconds("processed_retention_secs")?,
                    stored: row.optional_seconds("stored_retention_secs")?,
                },
                paused_at: row.optional_time("paused_at_micros")?,
                paused_by: row.optional_text("paused_by")?,
                watermark: row.optional_time("watermark_micros")?,
                partitioned_from: row.optional_time("partitioned_from_micros")?,
                partition_period: row.optional_seconds("partition_secs")?,
                partition_ranges: Periods::from_json(
                    row.optional_text("partition_ranges")?
                        .as_deref()
                        .unwrap_or("[]"),
                )?,
                standbys: Standbys::read(&row, "standbys")?,
            });
        }
        Ok(all)
    }

    /// Locks a consumer's row until the transaction ends, and creates the row if it is missing.
    pub(crate) async fn lock(&mut self, name: &str) -> sqlx::Result<()> {
        let unchanged = [("consumer_name", "excluded.consumer_name")];
        let upsert = Query::<Db>::new(format!(
            "INSERT INTO {} (consumer_name, id_rules) VALUES ($1, '[]') {}",
            self.table,
            Db::on_conflict(self.table, "consumer_name", &unchanged, "TRUE"),
        ));
        upsert
            .uncached()
            .id(name)
            .execute(self.conn)
            .await
            .map(drop)
    }

    /// Writes the id rules, the retention, the standbys and the partition period of an existing row.
    pub(crate) async fn update(&mut self, row: &ConsumerRow) -> sqlx::Result<()> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET id_rules = $1, processed_retention_secs = $2, stored_retention_secs = $3, \
             partition_secs = $4, standbys = $5 WHERE consumer_name = $6",
            self.table,
        ));
        let standbys = row.standbys.as_ref().map(Standbys::to_json);
        let update = update
            .uncached()
            .text(&*row.id_rules)
            .seconds(row.retention.processed)
            .seconds(row.retention.stored)
            .seconds(row.partition_period)
            .text(standbys.as_deref())
            .id(&*row.name);
        update.execute(self.conn).await.map(drop)
    }

    /// [Locks](Self::lock) a consumer's row and returns it.
    pub(crate) async fn locked(&mut self, name: &str) -> sqlx::Result<ConsumerRow> {
        self.lock(name).await?;
        self.get(name).await
    }

    pub(in crate::db) async fn get(&mut self, name: &str) -> sqlx::Result<ConsumerRow> {
        let mut rows = self.all().await?.into_iter();
        rows.find(|row| row.name == name)
            .ok_or(sqlx::Error::RowNotFound)
    }

    /// Returns the latest `received_at` of a consumer's unpartitioned claims.
    pub(crate) async fn newest_claim(&mut self, name: &str) -> sqlx::Result<Option<SystemTime>> {
        let select = Query::<Db>::new(format!(
            "SELECT {} FROM {} WHERE consumer_name = $1 AND received_at IS NOT NULL",
            Db::epoch_microseconds("max(received_at)"),
            self.tables.processed,
        ));
        let row = select.uncached().id(name).one(self.conn).await?;
        row.optional_time(0)
    }

    /// Returns `true` if a claim, an attempt, a step, a message or a dead letter has a valid id of the consumer.
    pub(crate) async fn has_ids(&mut self, row: &ConsumerRow) -> sqlx::Result<bool> {
        let (tables, is_partitioned) = (self.tables, row.partitioned_from.is_some());
        let is_valid =
            format!("message_id IS NOT NULL AND reason NOT IN ('{InvalidId}', '{InvalidTenant}')");
        // The claims come first, because they have an index for this, and nearly always end the search.
        let mut searches = vec![(&tables.processed, "received_at IS NOT NULL")];
        searches.extend(is_partitioned.then_some((&tables.partitioned, "TRUE")));
        searches.extend([
            (&tables.attempts, "last_failed_at IS NOT NULL"),
            (&tables.steps, "TRUE"),
            (&tables.messages, "message_id IS NOT NULL"),
            (&tables.dead_letters, &is_valid),
        ]);
        for (table, condition) in searches {
            let select =
                format!("SELECT 1 FROM {table} WHERE consumer_name = $1 AND {condition} LIMIT 1");
            let select = Query::<Db>::new(select).uncached().id(&*row.name);
            if select.optional(self.conn).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sets or raises the creation time from which a consumer's claims are partitioned.
    pub(crate) async fn partition_from(
        &mut self,
        name: &str,
        time: SystemTime,
    ) -> sqlx::Result<()> {
        self.raise(name, "partitioned_from", time).await
    }

    /// Sets or raises a consumer's watermark. It must commit no later than the removal of the claims below it.
    pub(crate) async fn raise_watermark(
        &mut self,
        name: &str,
        time: SystemTime,
    ) -> sqlx::Result<()> {
        self.raise(name, "watermark", time).await
    }

    async fn raise(&mut self, name: &str, column: &str, time: SystemTime) -> sqlx::Result<()> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET {column} = {time} WHERE consumer_name = $1 AND ({column} IS NULL OR {column} < {time})",
            self.table,
            time = time_literal::<Db>(time),
        ));
        update
            .uncached()
            .id(name)
            .execute(self.conn)
            .await
            .map(drop)
    }

    /// Replaces the periods that have had a partition. The row must be locked.
    pub(crate) async fn set_partition_ranges(
        &mut self,
        name: &str,
        ranges: &Periods,
    ) -> sqlx::Result<()> {
        let json = ranges.to_json();
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET partition_ranges = $1 WHERE consumer_name = $2",
            self.table
        ));
        let update = update.uncached().text(&*json).id(name);
        update.execute(self.conn).await.map(drop)
    }

    /// Clears a row's retention, so that the running processes record theirs.
    pub(crate) async fn reset_retention(&mut self, name: &str) -> sqlx::Result<()> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET processed_retention_secs = NULL, stored_retention_secs = NULL, \
             retention_reset_at = {} WHERE consumer_name = $1",
            self.table,
            Db::CURRENT_TIME,
        ));
        update.id(name).execute(self.conn).await.map(drop)
    }

    /// Clears a row's standbys, so that the running processes record theirs.
    pub(crate) async fn reset_standbys(&mut self, name: &str) -> sqlx::Result<()> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET standbys = NULL WHERE consumer_name = $1",
            self.table
        ));
        update.id(name).execute(self.conn).await.map(drop)
    }

    /// Asks every process to close a consumer's circuit breakers.
    pub(crate) async fn close_breaker(&mut self, name: &str) -> sqlx::Result<()> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET breaker_closed_at = {} WHERE consumer_name = $1",
            self.table,
            Db::CURRENT_TIME,
        ));
        update.id(name).execute(self.conn).await.map(drop)
    }

    /// Pauses a consumer. Returns `false` if it is already paused or does not exist.
    pub(crate) async fn pause(&mut self, name: &str, by: &str) -> sqlx::Result<bool> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET paused_at = {}, paused_by = $1 WHERE consumer_name = $2 AND paused_at IS NULL",
            self.table,
            Db::CURRENT_TIME,
        ));
        Ok(update.text(by).id(name).execute(self.conn).await? > 0)
    }

    /// Resumes a consumer. Returns `false` if it is not paused or does not exist.
    pub(crate) async fn resume(&mut self, name: &str) -> sqlx::Result<bool> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET paused_at = NULL, paused_by = NULL WHERE consumer_name = $1 AND paused_at IS NOT NULL",
            self.table,
        ));
        Ok(update.id(name).execute(self.conn).await? > 0)
    }
}
