//! Steps on MariaDB and MySQL.
//!
//! A result must be a parameter, because the text of a statement can end up in logs. So it shares no round trip. MariaDB
//! can limit the waits of a single statement and return its rows, so it needs no transaction around one.

use sqlx::MySql;

use super::dialect::{binary, seconds};
use crate::db::database::Backend;
use crate::db::driver::begin::{Begin, MAX_LOCK_WAIT};
use crate::db::driver::dialect::{Dialect as _, list};
use crate::db::driver::query::{Query, Row, all_rows, check_depth, out_of_sync};
use crate::db::tables::claim::KEY_COLUMNS;
use crate::db::tables::probe::Probe;
use crate::db::tables::steps::{StepGroup, StepState, is_expired, lease_sql, write_rowwise};

/// Each size of a group has its own statement, and the driver's cache also holds those of the handlers.
const MAX_CACHED_ROWS: usize = 12;

/// Takes one round trip.
pub(super) async fn find_new(
    backend: &mut Backend<MySql>,
    begin: &Begin,
    probes: &[Probe],
) -> sqlx::Result<Vec<bool>> {
    check_depth(&backend.tx)?;
    let is_mariadb = backend.statements.flavor.is_mariadb;
    let limit = match is_mariadb {
        true => limit_waits(backend, begin, false),
        false => String::new(),
    };
    let (sql, prepared) = (&backend.statements.shared_sql, &mut backend.state.prepared);
    prepared.prepare_frequent(backend.tx.conn()).await?;
    let select =
        |it: &Probe| prepared.call(&format!("{limit}{}", it.select(sql)), &it.values::<MySql>());
    let selects = Vec::from_iter(probes.iter().map(select)).join("; ");
    let rows = match is_mariadb {
        true => all_rows(backend.tx.conn(), selects).await?,
        false => backend.transact(begin, &selects).await?,
    };
    let is_new = |row: &Row<MySql>| Ok(row.optional_integer(0)?.is_none());
    one_each(&rows, probes)?
        .map(|(row, _)| is_new(row))
        .collect()
}

/// Takes one round trip, except on MySQL if the group has a result.
pub(super) async fn write_steps(
    backend: &mut Backend<MySql>,
    group: &StepGroup<'_>,
) -> sqlx::Result<Vec<StepState>> {
    check_depth(&backend.tx)?;
    let rows = if backend.statements.flavor.is_mariadb {
        upsert(backend, group).await?
    } else if group.has_results() {
        return write_rowwise(backend, group).await;
    } else {
        let leases = Vec::from_iter(group.writes.iter().flat_map(|write| {
            let [id, consumer, step] = write.key.parts();
            let values = [id, consumer, step, &write.lease.token()].map(binary);
            lease_sql::<MySql>(&backend.statements.tables.steps, write.lease, values)
        }));
        backend.transact(group.begin, &leases.join("; ")).await?
    };
    one_each(&rows, group.writes)?
        .map(|(row, write)| StepState::read(row, write.lease))
        .collect()
}

/// Pairs each request with its row.
fn one_each<'a, T>(
    rows: &'a [Row<MySql>],
    requests: &'a [T],
) -> sqlx::Result<impl Iterator<Item = (&'a Row<MySql>, &'a T)>> {
    let are_as_many = rows.len() == requests.len();
    are_as_many
        .then(|| rows.iter().zip(requests))
        .ok_or_else(out_of_sync)
}

/// Commits all leases and results with one statement, and returns the row of each. The first result wins.
async fn upsert(
    backend: &mut Backend<MySql>,
    group: &StepGroup<'_>,
) -> sqlx::Result<Vec<Row<MySql>>> {
    // All leases of a process have the same duration.
    let Some(lease) = group.writes.first().map(|it| it.lease) else {
        return Ok(Vec::new());
    };
    let (table, until, now) = (
        &backend.statements.tables.steps,
        lease.until::<MySql>(),
        MySql::CURRENT_TIME,
    );
    let rows = list(0..group.writes.len(), |row| {
        let values = list(1..=6, |column| format!("${}", 6 * row + column));
        format!("({values}, {until}, {now})")
    });
    let may_write = format!(
        "result IS NULL AND (VALUES(result) IS NOT NULL OR leased_by = VALUES(leased_by) OR {})",
        is_expired::<MySql>(lease.duration)
    );
    // The server checks the condition for each change. It stays true, because the token is first and the result last.
    let changes = [
        ("leased_by", "excluded.leased_by"),
        ("leased_until", "excluded.leased_until"),
        ("written_at", "excluded.written_at"),
        ("payload_hash", "excluded.payload_hash"),
        ("result", "excluded.result"),
    ];
    let mut upsert = Query::<MySql>::new(format!(
        "{}INSERT INTO {table} ({KEY_COLUMNS}, step, leased_by, result, payload_hash, leased_until, written_at) \
         VALUES {rows} {} RETURNING result, payload_hash, leased_by",
        limit_waits(backend, group.begin, group.fails_on_lock),
        MySql::on_conflict(table, "", &changes, &may_write),
    ));
    let tokens = Vec::from_iter(group.writes.iter().map(|it| it.lease.token()));
    for (write, token) in group.writes.iter().zip(&tokens) {
        let (result, hash) = write
            .result
            .as_ref()
            .map(|(result, hash)| (result, hash.as_bytes()))
            .unzip();
        upsert = write.key.parts().into_iter().fold(upsert, Query::id);
        upsert = upsert
            .text(&**token)
            .step_result(result)
            .optional_bytes(hash);
    }
    if group.writes.len() > MAX_CACHED_ROWS {
        upsert = upsert.uncached();
    }
    upsert.all(backend.tx.conn()).await
}

/// Returns the prefix for a statement that commits by itself. No timeout may interrupt a commit.
fn limit_waits(backend: &Backend<MySql>, begin: &Begin, fails_on_lock: bool) -> String {
    let (settings, for_table) = (&backend.state.settings, seconds(MAX_LOCK_WAIT));
    let waits = match fails_on_lock {
        true => settings.waits("0", for_table),
        false => settings.own_waits(begin, for_table),
    };
    format!("SET STATEMENT {waits}, max_statement_time = 0 FOR ")
}
