//! Creates and drops partitions on PostgreSQL, without ever taking a lock that blocks the claims in other partitions.
//!
//! A partition's name holds its consumer and its period, so that it can still be found after it was detached. The lock
//! on the consumer's record orders all changes except DETACH and indexing, which cannot run in a transaction.
//!
//! DETACH FINALIZE and indexing hold a table lock while they wait for older snapshots, so they deadlock with a change
//! that is already waiting for that lock. A session-level lock would prevent that, but it would leak behind a pooler.
//! Instead, the change that the server cancels is repeated.
//!
//! Citus cannot detach a distributed partition concurrently, so there a drop does block claims for a moment.
//!
//! A drop first detaches the partition. One transaction then moves the claims that are still needed, raises
//! `partitioned_from` and drops the table. In between, claims for that period fail and are retried.
//!
//! Only `Admin` needs a partition's index by id, so the purge builds it after new claims have moved on.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use inbox_core::__internal::Backend as _;
use inbox_core::schema::TableKind;
use sha2::{Digest as _, Sha256};
use sqlx::{Connection as _, PgConnection, Postgres};

use super::access::revoke_defaults;
use super::dialect::Statements;
use super::errors::{DEADLOCK_DETECTED, sqlstate};
use super::literals::{text, texts};
use crate::db::database::Partitioning;
use crate::db::driver::dialect::time_literal;
use crate::db::driver::query::{all_rows, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::{from_micros, seconds};
use crate::db::operations::retention::Expiry;
use crate::db::startup::inspect::Finding;
use crate::db::tables::consumers::{ConsumerRow, ConsumerRows};
use crate::db::tables::holds::Holds;
use crate::db::tables::partitions::{Coverage, Partition, missing, period_start};
use crate::db::tables::reports::ReportRows;
use crate::db::tables::ticks::last_ticks;
use crate::db::values::periods::Periods;
use crate::db::values::status::IS_NOT_OVER;
use crate::db::values::status::MessageStatus::Pending;
use crate::log_mask::masked;

/// The lock timeout exceeds the second after which autovacuum gives up its lock.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '3s'; \
    SET LOCAL statement_timeout = '50s'; SET LOCAL idle_in_transaction_session_timeout = '30s'";

/// The number of partitions that one transaction creates. Each takes several entries in the server's lock table.
const BATCH_SIZE: usize = 16;

/// The errors of a DETACH that meets another one: `undefined_table` and `object_not_in_prerequisite_state`.
const DETACHED_ELSEWHERE: [&str; 2] = ["42P01", "55000"];

/// How long a drop waits for transactions that only read the partitioned table.
const READER_WAIT: Duration = Duration::from_secs(2);

/// A partition with fewer rows is searched quickly enough without an index.
const MIN_INDEXED_ROWS: u64 = 1_000;

/// The columns that a claim keeps when it leaves its partition, apart from `received_at`.
const COLUMNS: &str =
    "message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce, rerun";

/// A partition as the catalog shows it.
struct Table {
    name: String,
    period: Range<SystemTime>,
    state: State,
    rows: u64,
}

impl Table {
    fn is_being_dropped(&self, record: &ConsumerRow) -> bool {
        self.state != State::Attached && Some(self.period.end) <= record.watermark
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Attached,
    /// A DETACH is waiting for older transactions, or was interrupted.
    Detaching,
    Detached,
}

impl Partitioning for Postgres {
    fn supports_partitions(statements: &Statements) -> bool {
        statements.version >= 140_000
    }

    fn is_missing_partition(error: &sqlx::Error) -> bool {
        // Every other check violation names its constraint.
        let error = error.as_database_error();
        error.is_some_and(|error| error.is_check_violation() && error.constraint().is_none())
    }

    fn is_deadlock(error: &sqlx::Error) -> bool {
        sqlstate(error) == Some(DEADLOCK_DETECTED)
    }

    async fn may_change_partitions(
        conn: &mut PgConnection,
        statements: &Statements,
    ) -> sqlx::Result<bool> {
        let select = format!(
            "SELECT (pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE'))::int {}",
            from_parent(&statements.tables)
        );
        one_row::<Self>(conn, select).await?.flag(0)
    }

    async fn partitions(
        conn: &mut PgConnection,
        statements: &Statements,
    ) -> sqlx::Result<Vec<Partition>> {
        let (names, mut all) = (&statements.tables, Vec::new());
        for record in ConsumerRows::<Self>::new(conn, statements).all().await? {
            let tables = list(conn, names, &record).await?;
            if tables.is_empty() {
                continue;
            }
            let held_since = held_since(conn, statements, &record).await?;
            let quoted = Vec::from_iter(tables.iter().map(|it| qualified(names, &it.name)));
            let sizes = format!(
                "SELECT pg_total_relation_size(to_regclass(unnest({}::text[])))",
                texts(quoted.iter().map(|name| Some(name.as_str())))
            );
            for (table, size) in tables.into_iter().zip(all_rows::<Self>(conn, sizes).await?) {
                // The size is NULL if a purge has dropped the partition since it was listed.
                let local = (table.rows, size.optional_as(0)?.unwrap_or(0));
                let (rows, bytes) = size_of_shards(conn, statements, &table)
                    .await?
                    .unwrap_or(local);
                let Range { start, end } = table.period;
                all.push(Partition {
                    consumer: record.name.clone(),
                    name: table.name,
                    start,
                    end,
                    rows,
                    bytes,
                    expires_at: record
                        .retention
                        .processed
                        .and_then(|it| end.checked_add(it))
                        .filter(|time| held_since.is_none_or(|since| *time <= since)),
                    is_attached: table.state == State::Attached,
                });
            }
        }
        Ok(all)
    }

    async fn coverage(
        conn: &mut PgConnection,
        statements: &Statements,
        consumer: &str,
    ) -> sqlx::Result<Coverage> {
        // A partition that is created or dropped meanwhile must not look lost. So the ranges are read before the
        // tables, and the purge's progress after them.
        let before = ConsumerRows::<Self>::new(conn, statements)
            .get(consumer)
            .await?;
        let tables = list(conn, &statements.tables, &before).await?;
        let mut record = ConsumerRows::<Self>::new(conn, statements)
            .get(consumer)
            .await?;
        record.partition_ranges = before.partition_ranges;
        Ok(compare(&record, &tables))
    }

    async fn wait_for_readers(
        conn: &mut PgConnection,
        statements: &Statements,
    ) -> sqlx::Result<bool> {
        let select = format!(
            "SELECT virtualtransaction FROM pg_locks WHERE relation = {}::regclass \
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
             GROUP BY 1 HAVING bool_and(mode = 'AccessShareLock')",
            text(&*statements.tables.partitioned)
        );
        let (started, mut earlier) = (Instant::now(), None::<Vec<String>>);
        while started.elapsed() < READER_WAIT {
            let rows = all_rows::<Self>(conn, &select).await?;
            let mut readers = rows
                .iter()
                .map(|row| row.text(0))
                .collect::<sqlx::Result<Vec<_>>>()?;
            readers.retain(|reader| earlier.as_ref().is_none_or(|all| all.contains(reader)));
            if readers.is_empty() {
                return Ok(true);
            }
            earlier = Some(readers);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(false)
    }

    async fn create_partitions(
        conn: &mut PgConnection,
        statements: &Statements,
        consumer: &str,
        ahead: Duration,
    ) -> sqlx::Result<u64> {
        let (names, mut tx) = (&statements.tables, conn.begin_with(BEGIN).await?);
        let mut record = ConsumerRows::<Self>::new(&mut tx, statements)
            .locked(consumer)
            .await?;
        let existing = list(&mut tx, names, &record).await?.into_iter();
        record.partition_ranges = record.partition_ranges.with(existing.map(|it| it.period));
        let held_since = held_since(&mut tx, statements, &record).await?;
        // The local clock is the one that rejects messages from the future.
        let mut periods = missing(&record, held_since, SystemTime::now(), ahead);
        periods.truncate(BATCH_SIZE);
        if let Some(citus) = statements.distributed() {
            run::<Self>(&mut tx, citus.sql.sequential_ddl.text()).await?;
        }
        for period in &periods {
            create(&mut tx, names, consumer, period).await?;
        }
        if let Some(from) = record.partitioned_from {
            let ranges = record.partition_ranges.with(periods.clone()).since(from);
            ConsumerRows::<Self>::new(&mut tx, statements)
                .set_partition_ranges(consumer, &ranges)
                .await?;
        }
        tx.commit().await?;
        Ok(periods.len() as u64)
    }

    async fn index_partitions(
        conn: &mut PgConnection,
        statements: &Statements,
        consumer: &str,
    ) -> sqlx::Result<()> {
        let (names, mut tx) = (&statements.tables, conn.begin_with(BEGIN).await?);
        let record = ConsumerRows::<Self>::new(&mut tx, statements)
            .locked(consumer)
            .await?;
        let mut tables = list(&mut tx, names, &record).await?;
        tx.commit().await?;
        // The newest partition in use gets the new claims. A distributed one has no rows here, and is never indexed.
        tables.retain(|it| it.rows > 0 && it.period.start <= SystemTime::now());
        tables.pop();
        for table in tables.iter().filter(|it| it.rows >= MIN_INDEXED_ROWS) {
            index(conn, names, &table.name).await?;
        }
        Ok(())
    }

    async fn drop_partition(
        conn: &mut PgConnection,
        statements: &Statements,
        expiry: &Expiry,
        cutoff: SystemTime,
    ) -> sqlx::Result<Option<u64>> {
        let Some(consumer) = expiry.consumer.as_deref() else {
            return Ok(None);
        };
        let (names, parent) = (&statements.tables, &statements.tables.partitioned);
        loop {
            let mut tx = conn.begin_with(BEGIN).await?;
            let record = ConsumerRows::<Self>::new(&mut tx, statements)
                .locked(consumer)
                .await?;
            let tables = list(&mut tx, names, &record).await?;
            let Some(end) = next_expired(&record, &tables, expiry, cutoff) else {
                return tx.commit().await.and(Ok(None));
            };
            let mut records = ConsumerRows::<Self>::new(&mut tx, statements);
            let Some(table) = tables.into_iter().find(|it| it.period.end == end) else {
                // Periods that expired during a downtime have no partition. Their messages must not wait for one.
                if record.partitioned_from.is_some_and(|from| from < end) {
                    records.raise_watermark(consumer, end).await?;
                    records.partition_from(consumer, end).await?;
                }
                return tx.commit().await.and(Ok(None));
            };
            records.raise_watermark(consumer, end).await?;
            let name = qualified(names, &table.name);
            let detach = format!("ALTER TABLE {parent} DETACH PARTITION {name}");
            let detach = match table.state {
                State::Attached if statements.distributed().is_some() => detach,
                State::Attached => {
                    // The DETACH can have no lock timeout, so check first that it would get its lock.
                    let lock = format!("LOCK TABLE ONLY {parent} IN SHARE UPDATE EXCLUSIVE MODE");
                    run::<Self>(&mut tx, lock).await?;
                    format!("{detach} CONCURRENTLY")
                }
                State::Detaching => format!("SET LOCAL lock_timeout = '3s'; {detach} FINALIZE"),
                State::Detached => {
                    let shards = size_of_shards(&mut tx, statements, &table).await?;
                    let rows = shards.map_or(table.rows, |(rows, _)| rows);
                    run::<Self>(
                        &mut tx,
                        move_needed_claims(names, consumer, &name, &table.period),
                    )
                    .await?;
                    move_last_ticks(&mut tx, names, &record, &name).await?;
                    run::<Self>(&mut tx, format!("DROP TABLE {name}")).await?;
                    ConsumerRows::<Self>::new(&mut tx, statements)
                        .partition_from(consumer, table.period.end)
                        .await?;
                    tx.commit().await?;
                    tracing::info!(
                        consumer,
                        partition = table.name,
                        rows,
                        "dropped an expired partition"
                    );
                    return Ok(Some(rows));
                }
            };
            tx.commit().await?;
            // DETACH hides the partition and then waits for readers such as `pg_dump`, so the messages of its period
            // would wait for hours too. Transactions that have claimed do not count, because handlers have a timeout.
            if table.state == State::Attached && !Self::wait_for_readers(conn, statements).await? {
                tracing::info!(
                    consumer,
                    "a backup or another long transaction is reading the claims, so a drop is postponed"
                );
                return Ok(None);
            }
            match run_detach(conn, statements, detach).await {
                Err(error)
                    if sqlstate(&error).is_some_and(|code| DETACHED_ELSEWHERE.contains(&code)) =>
                {
                    tracing::info!(
                        consumer,
                        error = masked(&error),
                        "the next purge will try again to detach a partition"
                    );
                    return Ok(None);
                }
                detached => detached?,
            }
        }
    }
}

/// Reports a default partition, which would accept the claims whose own partition is gone.
pub(super) async fn check_default(
    conn: &mut PgConnection,
    names: &TableNames,
) -> sqlx::Result<Option<Finding>> {
    // Unlike a cast to `regclass`, this does not fail if the table or a privilege is missing.
    let select = format!(
        "SELECT (SELECT partdefid::regclass::text FROM pg_partitioned_table JOIN pg_class c ON c.oid = partrelid \
         JOIN pg_namespace n ON n.oid = relnamespace WHERE partdefid <> 0 AND nspname = {} AND relname = {})",
        text(names.plain.schema_name()),
        text(names.plain.name(TableKind::Partitioned)),
    );
    let name = one_row::<Postgres>(conn, select).await?.optional_text(0)?;
    Ok(name.map(|name| {
        Finding::problem(format!(
            "the claims have the default partition {name}, so messages whose partition is gone would be applied \
             again; stop every process of the inbox, detach it, and move its rows to the regular partitions before \
             you start them again"
        ))
    }))
}

/// Runs a DETACH. On Citus, new claims queue behind it while it waits for its locks, so it gets a lock timeout.
async fn run_detach(
    conn: &mut PgConnection,
    statements: &Statements,
    detach: String,
) -> sqlx::Result<()> {
    let Some(citus) = statements.distributed() else {
        return run::<Postgres>(conn, detach).await;
    };
    let mut tx = conn.begin_with(BEGIN).await?;
    run::<Postgres>(&mut tx, citus.sql.spread_lock_timeout.text()).await?;
    run::<Postgres>(&mut tx, detach).await?;
    tx.commit().await
}

/// Returns the estimated rows and the bytes of a partition, if it is distributed.
async fn size_of_shards(
    conn: &mut PgConnection,
    statements: &Statements,
    table: &Table,
) -> sqlx::Result<Option<(u64, u64)>> {
    let Some(citus) = statements.distributed() else {
        return Ok(None);
    };
    let select = citus.size_of(&qualified(&statements.tables, &table.name));
    let row = one_row::<Postgres>(conn, select).await?;
    // The sums are NULL if a purge has dropped the partition since it was listed.
    Ok(row.optional_as("row_count")?.zip(row.optional_as("bytes")?))
}

fn compare(record: &ConsumerRow, tables: &[Table]) -> Coverage {
    let existing = Periods::from_iter(tables.iter().map(|it| it.period.clone()));
    let from = record.partitioned_from.unwrap_or(UNIX_EPOCH);
    let detached = tables
        .iter()
        .filter(|it| it.state != State::Attached && !it.is_being_dropped(record));
    Coverage {
        lost: record.partition_ranges.since(from).without(&existing),
        detached: detached.map(|it| it.name.clone()).collect(),
        existing,
    }
}

async fn held_since(
    conn: &mut PgConnection,
    statements: &Statements,
    record: &ConsumerRow,
) -> sqlx::Result<Option<SystemTime>> {
    let found = ReportRows::<Postgres>::new(conn, statements)
        .get::<Holds>("")
        .await?;
    let (holds, now) = found.unwrap_or_else(|| (Holds::default(), SystemTime::now()));
    Ok(holds.since(record, now))
}

/// Returns the time up to which the purge may remove a consumer's periods next: the end of the oldest partition, or
/// of expired periods that never had one because of a downtime.
fn next_expired(
    record: &ConsumerRow,
    tables: &[Table],
    expiry: &Expiry,
    cutoff: SystemTime,
) -> Option<SystemTime> {
    let end = match tables.first() {
        Some(oldest) if oldest.is_being_dropped(record) => oldest.period.end,
        // A deploy has raised the retention since this purge began.
        _ if record.retention.processed? > expiry.retention => return None,
        Some(oldest) if oldest.period.end <= cutoff => oldest.period.end,
        Some(oldest) if oldest.period.start <= cutoff => oldest.period.start,
        _ => period_start(cutoff, record.partition_period?),
    };
    // Beyond a lost partition, its waiting messages would run without the claims that a drop keeps for them.
    compare(record, tables)
        .lost
        .before(end)
        .is_empty()
        .then_some(end)
}

/// Returns a consumer's partitions, oldest first.
async fn list(
    conn: &mut PgConnection,
    names: &TableNames,
    record: &ConsumerRow,
) -> sqlx::Result<Vec<Table>> {
    if record.partitioned_from.is_none() {
        return Ok(Vec::new());
    }
    let prefix = prefix(names, &record.name);
    let select = format!(
        "SELECT relname::text, inhdetachpending::int, \
             GREATEST(reltuples::bigint, pg_stat_get_live_tuples(oid)) AS row_count \
         FROM pg_class LEFT JOIN pg_inherits ON inhrelid = oid \
         WHERE relname ~ '^{prefix}' AND relkind = 'r' AND relnamespace = (SELECT relnamespace {})",
        from_parent(names)
    );
    let mut tables = Vec::new();
    for row in all_rows::<Postgres>(conn, select).await? {
        let name = row.text("relname")?;
        let Some(period) = name.strip_prefix(&prefix).and_then(parse_period) else {
            continue;
        };
        let state = match row.optional_integer("inhdetachpending")? {
            None => State::Detached,
            Some(0) => State::Attached,
            Some(_) => State::Detaching,
        };
        tables.push(Table {
            name,
            period,
            state,
            rows: row.integer("row_count")?,
        });
    }
    tables.sort_by_key(|table| table.period.start);
    Ok(tables)
}

/// Uses ATTACH, because CREATE TABLE .. PARTITION OF would block all claims.
async fn create(
    conn: &mut PgConnection,
    names: &TableNames,
    consumer: &str,
    period: &Range<SystemTime>,
) -> sqlx::Result<()> {
    // If an administrator creates the partition, the table's owner must still be able to drop it.
    let owner = format!("SELECT relowner::regrole::text {}", from_parent(names));
    let owner = one_row::<Postgres>(conn, owner).await?.text(0)?;
    let bounds = [period.start, period.end];
    let [start, end] = bounds.map(seconds);
    let name = qualified(names, &format!("{}{start}_{end}", prefix(names, consumer)));
    let [from, to] =
        bounds.map(|time| format!("{}, {}", text(consumer), time_literal::<Postgres>(time)));
    let parent = &names.partitioned;
    // Citus cannot forward DDL from a query with several statements.
    for statement in [
        format!("CREATE TABLE {name} (LIKE {parent} INCLUDING DEFAULTS INCLUDING CONSTRAINTS)"),
        revoke_defaults(std::slice::from_ref(&name)),
        format!("ALTER TABLE {name} OWNER TO {owner}"),
        format!("ALTER TABLE {parent} ATTACH PARTITION {name} FOR VALUES FROM ({from}) TO ({to})"),
    ] {
        run::<Postgres>(conn, statement).await?;
    }
    Ok(())
}

/// Indexes a partition by message id, unless an index is already being built in this database.
async fn index(conn: &mut PgConnection, names: &TableNames, partition: &str) -> sqlx::Result<()> {
    let (table, name) = (qualified(names, partition), format!("{partition}_id"));
    let index = qualified(names, &name);
    let done_or_busy = format!(
        "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass({}) AND indisvalid \
         UNION ALL SELECT 1 FROM pg_stat_progress_create_index WHERE datname = current_database()",
        text(&*index)
    );
    if all_rows::<Postgres>(conn, done_or_busy).await?.is_empty() {
        // A concurrent build can have no lock timeout, so check first that it would get its lock.
        let lock =
            format!("{BEGIN}; LOCK TABLE ONLY {table} IN SHARE UPDATE EXCLUSIVE MODE; COMMIT");
        run::<Postgres>(conn, lock).await?;
        // An interrupted build leaves an invalid index.
        run::<Postgres>(conn, format!("DROP INDEX CONCURRENTLY IF EXISTS {index}")).await?;
        let create =
            format!("CREATE INDEX CONCURRENTLY IF NOT EXISTS {name} ON {table} (message_id)");
        run::<Postgres>(conn, create).await?;
    }
    Ok(())
}

/// Returns the statement that copies the claims of dead letters and unfinished messages to the unpartitioned table.
///
/// The partition is detached, so every transaction that used it has ended. Each condition on the messages matches one
/// of their partial indexes, and LIMIT keeps the planner from reading the whole partition.
pub(super) fn move_needed_claims(
    names: &TableNames,
    consumer: &str,
    partition: &str,
    period: &Range<SystemTime>,
) -> String {
    let TableNames {
        processed,
        dead_letters,
        messages,
        ..
    } = names;
    let [start, end] = [period.start, period.end].map(time_literal::<Postgres>);
    let is_inside = format!(
        "consumer_name = {} AND created_at >= {start} AND created_at < {end}",
        text(consumer)
    );
    let needed = format!(
        "SELECT message_id, created_at FROM {dead_letters} WHERE {is_inside} \
         UNION SELECT message_id, created_at FROM {messages} WHERE {is_inside} \
             AND (status = {Pending} OR claimed_at IS NOT NULL OR (ordering_key IS NOT NULL AND {IS_NOT_OVER}))"
    );
    match &names.tenant {
        None => format!(
            "INSERT INTO {processed} ({COLUMNS}, received_at) SELECT claim.* FROM ({needed}) AS needed, LATERAL ( \
                 SELECT {COLUMNS}, received_at FROM {partition} \
                 WHERE created_at = needed.created_at AND message_id = needed.message_id LIMIT 1 \
             ) AS claim ON CONFLICT (message_id, consumer_name) DO NOTHING"
        ),
        // Citus cannot run that lateral join.
        Some(tenant) => format!(
            "INSERT INTO {processed} (tenant, {COLUMNS}, received_at) \
             SELECT {tenant}(message_id), {COLUMNS}, received_at FROM {partition} \
             WHERE (message_id, created_at) IN ({needed}) ON CONFLICT DO NOTHING"
        ),
    }
}

/// Copies each schedule's last tick from a detached partition to the unpartitioned table.
async fn move_last_ticks(
    conn: &mut PgConnection,
    names: &TableNames,
    record: &ConsumerRow,
    partition: &str,
) -> sqlx::Result<()> {
    let (column, value) = match &names.tenant {
        Some(tenant) => ("tenant, ", format!("{tenant}(message_id), ")),
        None => ("", String::new()),
    };
    for tick in last_ticks::<Postgres>(conn, partition, &record.name, &record.id_rules).await? {
        let insert = format!(
            "INSERT INTO {} ({column}{COLUMNS}, received_at) SELECT {value}{COLUMNS}, received_at FROM {partition} \
             WHERE message_id = {} ON CONFLICT DO NOTHING",
            names.processed,
            text(&*tick.id),
        );
        run::<Postgres>(conn, insert).await?;
    }
    Ok(())
}

/// Returns the start of the names of a consumer's partitions, which must never change. The hash makes it unique, and
/// the rest is for people.
fn prefix(names: &TableNames, consumer: &str) -> String {
    let table = names.plain.name(TableKind::Partitioned);
    let hash = Sha256::digest(format!("{table};{consumer}"));
    let label: String = consumer
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(16)
        .collect();
    format!(
        "inbox_{}_{}_",
        label.to_ascii_lowercase(),
        hex::encode(&hash[..6])
    )
}

/// Parses the end of a partition's name: its start and its end, in seconds since 1970.
fn parse_period(text: &str) -> Option<Range<SystemTime>> {
    let time = |seconds: &str| {
        Some(from_micros(
            seconds.parse::<i64>().ok()?.checked_mul(1_000_000)?,
        ))
    };
    let (start, end) = text.split_once('_')?;
    Some(time(start)?..time(end)?)
}

fn qualified(names: &TableNames, partition: &str) -> String {
    let schema = names.plain.schema_name().unwrap_or_default();
    format!("{}.{partition}", Postgres::quoted(schema))
}

/// Returns a FROM clause for the catalog's row of the partitioned table.
fn from_parent(names: &TableNames) -> String {
    format!(
        "FROM pg_class WHERE oid = {}::regclass",
        text(&*names.partitioned)
    )
}
