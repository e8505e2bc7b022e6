//! Steps on PostgreSQL. A group of probes is one statement, and so is a group of leases and results.

use std::collections::HashMap;

use sqlx::{AssertSqlSafe, Postgres};

use super::durability::{commit, push_commit, record_server};
use super::guards::explain_guard;
use super::literals::{bytes_of_hex, plain_array, texts, times};
use super::pipeline::str_at;
use super::prepared::Prepared;
use super::session::{after_begin, between_transactions, push_bare_begin, push_begin_to_read};
use crate::db::database::Backend;
use crate::db::driver::query::{Row, out_of_sync};
use crate::db::driver::templates::SharedSql;
use crate::db::tables::probe::{Probe, probe_sql};
use crate::db::tables::steps::{StepGroup, StepState, StepWrite};
use crate::db::values::user_data::{read_step_result, step_result_column};

/// Returns the probe for a row of `find_new`.
pub(super) fn probe_of_asked(sql: &SharedSql) -> String {
    let message = ["asked.id", "asked.consumer", "asked.has_row"];
    probe_sql(sql, message, Some("asked.key"), Some("asked.created"))
}

pub(super) async fn find_new(
    backend: &mut Backend<Postgres>,
    probes: &[Probe],
) -> sqlx::Result<Vec<bool>> {
    let mut pipeline = between_transactions(backend)?;
    push_begin_to_read(&mut pipeline);
    pipeline.push("SET LOCAL enable_seqscan = off");
    let all = probes.iter();
    let arguments = format!(
        "{},{},{},{},{}",
        texts(all.clone().map(|it| Some(&*it.message_id))),
        texts(all.clone().map(|it| Some(&*it.consumer))),
        plain_array(all.clone().map(|it| u8::from(it.has_row))),
        texts(all.clone().map(|it| it.kept_key.as_deref())),
        times(all.clone().map(|it| it.created_at)),
    );
    let select = pipeline.execute(Prepared::FindNew, arguments);
    pipeline.push("COMMIT");
    let results = pipeline.run().await?;
    backend.state.is_open = false;
    let mut are_new = vec![false; probes.len()];
    for row in results.rows_of(select) {
        *are_new
            .get_mut(row.integer::<usize>(0)?)
            .ok_or_else(out_of_sync)? = true;
    }
    Ok(are_new)
}

/// Takes one round trip, unless the group has a result. That must be a parameter, because the text of a statement can
/// end up in logs, and so it cannot share a round trip with BEGIN or COMMIT.
pub(super) async fn write_steps(
    backend: &mut Backend<Postgres>,
    group: &StepGroup<'_>,
) -> sqlx::Result<Vec<StepState>> {
    backend.state.set_interruptible(None);
    let writes = group.writes;
    let tokens = Vec::from_iter(writes.iter().map(|it| it.lease.token()));
    let part = |at: usize| Vec::from_iter(writes.iter().map(|it| it.key.parts()[at]));
    let columns = [
        part(0),
        part(1),
        part(2),
        Vec::from_iter(tokens.iter().map(String::as_str)),
    ];
    // All leases of a process have the same duration.
    let duration = writes.first().map_or(0, |it| it.lease.duration.as_micros());
    let duration = i64::try_from(duration).unwrap_or(i64::MAX);
    let [(_, lock), (_, idle)] = backend.statements.timeouts_of(group.begin);

    let mut pipeline = between_transactions(backend)?;
    push_bare_begin(&mut pipeline, group.begin);
    after_begin(&mut pipeline);
    if !group.has_results() {
        let [ids, consumers, steps, tokens] = columns
            .each_ref()
            .map(|it| texts(it.iter().copied().map(Some)));
        let arguments =
            format!("{ids},{consumers},{steps},{tokens},{duration},{lock},{idle},NULL,NULL");
        let upsert = pipeline.execute(Prepared::WriteSteps, arguments);
        pipeline.writable = Some(upsert);
        let commit = push_commit(&mut pipeline);
        let results = pipeline.run().await?;
        backend.state.is_open = false;
        record_server(&mut backend.state, &results, commit);
        return read_states(writes, results.rows_of(upsert));
    }
    pipeline.run().await?;
    let prepare = backend.statements.sql.write_steps.text();
    let (_, upsert) = prepare.split_once(" AS ").unwrap_or_default();
    let stored = || writes.iter().map(|it| it.result.as_ref());
    let upsert = columns
        .iter()
        .fold(sqlx::query(AssertSqlSafe(upsert)), sqlx::query::Query::bind);
    let upsert = upsert
        .bind(duration)
        .bind(lock)
        .bind(idle)
        .bind(Vec::from_iter(
            stored().map(|it| Some(step_result_column(&it?.0))),
        ))
        .bind(Vec::from_iter(stored().map(|it| Some(it?.1.as_bytes()))));
    let rows = upsert
        .fetch_all(backend.tx.conn())
        .await
        .map_err(explain_guard)?;
    commit(backend, None).await?;
    read_states(writes, &Vec::from_iter(rows.into_iter().map(Row)))
}

fn read_states(writes: &[&StepWrite], rows: &[Row<Postgres>]) -> sqlx::Result<Vec<StepState>> {
    let mut found = HashMap::with_capacity(rows.len());
    for row in rows {
        found.insert([str_at(row, 0)?, str_at(row, 1)?, str_at(row, 2)?], row);
    }
    let state = |write: &&StepWrite| match found.get(&write.key.parts()) {
        Some(row) => read_state(row, write),
        None => Ok(StepState::Busy),
    };
    writes.iter().map(state).collect()
}

fn read_state(row: &Row<Postgres>, write: &StepWrite) -> sqlx::Result<StepState> {
    let Some(result) = row.optional_text(3)? else {
        // Two copies of a message can be in one group.
        return Ok(write.lease.state_if_held_by(str_at(row, 5)?));
    };
    let hash = row.optional_text(4)?;
    Ok(StepState::Completed {
        result: read_step_result(bytes_of_hex(&result)?),
        payload_hash: hash.as_deref().map(bytes_of_hex).transpose()?,
    })
}
