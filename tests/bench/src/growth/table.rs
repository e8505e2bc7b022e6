//! A table of claims in its own database: filling it, and reading its statistics.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use inbox_runtime::admin::Admin;
use inbox_runtime::schema::Tables;
use sqlx::{AssertSqlSafe, ConnectOptions as _, Connection as _, Executor as _, PgConnection};

use super::consumer::{self, Layout};
use super::line::Line;
use super::size_name;
use crate::database::{Database, Path, address};
use crate::workload::CONSUMER;
use crate::{Result, progress};

const ROWS_PER_STATEMENT: i64 = 5_000_000;

/// The unpartitioned table, or one partition.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) database: String,
    pub(super) layout: Layout,
    pub(super) name: String,
    /// The time of the first prefilled row. The others follow a microsecond apart.
    pub(super) start: SystemTime,
}

impl Table {
    /// Creates a database and builds an inbox on it. Returns the table for messages that are created at `time`.
    pub(super) async fn create(
        server: &mut Database,
        database: String,
        layout: Layout,
        time: SystemTime,
    ) -> Result<Self> {
        let owner = server.place(Path::Direct).get_username().to_owned();
        let create = format!("CREATE DATABASE {database} OWNER {owner}");
        execute(server.admin(), create).await?;
        let pool = consumer::pool(&database).await?;
        inbox_runtime::migrate(&pool).await?;
        drop(consumer::inbox(&pool, layout, Line::new().1).await?);
        let (name, start) = match layout {
            Layout::Unpartitioned => (
                "inbox_processed_messages".to_owned(),
                time - Duration::from_hours(1),
            ),
            Layout::Partitioned => {
                let admin = Admin::open(pool.clone(), &Tables::default()).await?;
                let mut partitions = admin.partitions().await?.into_iter();
                let found = partitions.find(|it| (it.start..it.end).contains(&time));
                let partition = found.ok_or("the inbox did not create the partition")?;
                (partition.name, partition.start)
            }
        };
        pool.close().await;
        Ok(Self {
            database,
            layout,
            name,
            start,
        })
    }

    async fn connect(&self) -> Result<PgConnection> {
        let options = address("POSTGRES_ADMIN_URL")?.database(&self.database);
        Ok(options.connect().await?)
    }

    /// Replaces the contents with `rows` claims, whose ids are spread evenly over the range of UUIDs.
    ///
    /// This is fast because the rows are in the order of every index, and because with `wal_level = minimal` a
    /// transaction writes no WAL for a table that it has truncated.
    pub(super) async fn fill(&self, rows: i64) -> Result<()> {
        let name = &self.name;
        let start = self.start.duration_since(UNIX_EPOCH)?.as_secs();
        let time = format!("to_timestamp({start} + n::float8 / 1e6)");
        let mut conn = self.connect().await?;
        execute(&mut conn, format!("BEGIN; TRUNCATE {name}")).await?;
        let column = match self.layout {
            Layout::Partitioned => "created_at",
            Layout::Unpartitioned => {
                // Random inserts leave the pages of a B-tree about 70% full.
                let sparse = format!("ALTER INDEX {name}_pkey SET (fillfactor = 70)");
                execute(&mut conn, sparse).await?;
                "received_at"
            }
        };
        for first in (0..rows).step_by(ROWS_PER_STATEMENT as usize) {
            let end = rows.min(first + ROWS_PER_STATEMENT);
            let insert = format!(
                "INSERT INTO {name} (message_id, consumer_name, {column}, message_type, payload_hash, claim_nonce) \
                 SELECT lpad(to_hex((n << 32) / {rows}), 8, '0') || '-0000-4000-8000-000000000000', \
                 '{CONSUMER}', {time}, 'OrderPlaced', '8 bytes.', n \
                 FROM (SELECT generate_series({first}::bigint, {end} - 1) AS n) AS numbers"
            );
            execute(&mut conn, insert).await?;
            if rows >= ROWS_PER_STATEMENT {
                let (layout, done, all) = (self.layout.name(), size_name(end), size_name(rows));
                progress::tell(format_args!("  {layout}: inserted {done} of {all} rows"));
            }
        }
        let analyze = format!("COMMIT; SET default_statistics_target = 10; ANALYZE {name}");
        execute(&mut conn, analyze).await?;
        Ok(conn.close().await?)
    }

    /// Loads the unpartitioned table's primary key into the operating system's cache, as constant use would.
    pub(super) async fn warm_up(&self) -> Result<()> {
        let mut conn = self.connect().await?;
        let load = "CREATE EXTENSION pg_prewarm; SELECT pg_prewarm('inbox_processed_messages_pkey', 'read')";
        conn.execute(load).await?;
        Ok(conn.close().await?)
    }

    /// Returns the statistics once all sessions have ended, because a session reports them with a delay.
    pub(super) async fn statistics(&self) -> Result<Statistics> {
        const OTHERS: &str = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
        let mut conn = self.connect().await?;
        let deadline = Instant::now() + Duration::from_secs(30);
        while conn.fetch_optional(OTHERS).await?.is_some() {
            if Instant::now() > deadline {
                return Err(format!("a session on {} did not end", self.database).into());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let (inserts, pages, bytes, dead_letters): (i64, i64, i64, i64) = sqlx::query_as(
            "SELECT pg_stat_get_tuples_inserted(relid), heap_blks_read + idx_blks_read, \
             pg_total_relation_size(relid), (SELECT count(*) FROM inbox_dead_letters) \
             FROM pg_statio_user_tables WHERE relid = $1::regclass",
        )
        .bind(&self.name)
        .fetch_one(&mut conn)
        .await?;
        conn.close().await?;
        if dead_letters > 0 {
            return Err(format!("{} has {dead_letters} dead letters", self.database).into());
        }
        Ok(Statistics {
            inserts,
            pages,
            bytes,
        })
    }
}

/// Totals for a table and its indexes.
#[derive(Debug)]
pub(super) struct Statistics {
    pub(super) inserts: i64,
    /// The pages that were not found in `shared_buffers`.
    pub(super) pages: i64,
    pub(super) bytes: i64,
}

pub(super) async fn execute(conn: &mut PgConnection, sql: String) -> Result<()> {
    conn.execute(sqlx::raw_sql(AssertSqlSafe(sql))).await?;
    Ok(())
}
