//! Steps on PostgreSQL. A lease or a result is one statement.

use inbox_core::__internal::{PayloadHash, StepResult};
use sqlx::Postgres;

use super::durability::{commit, push_commit, record_server};
use super::literals::{bytes_of_hex, text};
use super::prepared::Prepared;
use super::session::{between_transactions, push_begin};
use crate::db::database::Backend;
use crate::db::driver::begin::Begin;
use crate::db::driver::query::{Query, Row};
use crate::db::tables::steps::{StepState, StepWrite};
use crate::db::values::user_data::read_step_result;

pub(super) async fn commit_step(
    backend: &mut Backend<Postgres>,
    begin: &Begin,
    write: &StepWrite<'_>,
) -> sqlx::Result<Option<StepState>> {
    backend.state.set_interruptible(None);
    let state = match write.result {
        None => lease(backend, begin, write).await,
        Some(result) => store(backend, begin, write, result).await,
    };
    state.map(Some)
}

/// Shares one round trip with BEGIN and COMMIT.
async fn lease(
    backend: &mut Backend<Postgres>,
    begin: &Begin,
    write: &StepWrite<'_>,
) -> sqlx::Result<StepState> {
    let arguments = format!(
        "{},{},{},'{}','{} seconds'",
        text(write.key.message_id.encoded()),
        text(write.key.consumer),
        text(write.step),
        write.lease.token(),
        write.lease.duration.as_secs_f64(),
    );
    let mut pipeline = between_transactions(backend)?;
    push_begin(&mut pipeline, begin);
    let upsert = pipeline.execute(Prepared::LeaseStep, arguments);
    let commit = push_commit(&mut pipeline);
    let results = pipeline.run().await?;
    backend.state.is_open = false;
    record_server(&mut backend.state, &results, commit);
    match results.rows_of(upsert) {
        [row] => read_state(row),
        _ => Ok(StepState::Busy),
    }
}

/// Takes three round trips, because the result must be a parameter. The text of a statement can end up in logs.
async fn store(
    backend: &mut Backend<Postgres>,
    begin: &Begin,
    write: &StepWrite<'_>,
    (result, hash): (&StepResult, &PayloadHash),
) -> sqlx::Result<StepState> {
    let mut pipeline = between_transactions(backend)?;
    push_begin(&mut pipeline, begin);
    pipeline.run().await?;
    let (sql, token) = (
        backend.statements.sql.store_step.text(),
        write.lease.token(),
    );
    let upsert = Query::<Postgres>::new(sql)
        .id(write.key.message_id.encoded())
        .id(write.key.consumer)
        .id(write.step)
        .text(&*token)
        .integer(write.lease.duration.as_micros())
        .step_result(result)
        .bytes(hash.as_bytes());
    let row = upsert.one(backend.tx.conn()).await?;
    commit(backend, None).await?;
    read_state(&row)
}

fn read_state(row: &Row<Postgres>) -> sqlx::Result<StepState> {
    let Some(result) = row.optional_text(0)? else {
        return Ok(StepState::Leased);
    };
    let hash = row.optional_text(1)?;
    Ok(StepState::Completed {
        result: read_step_result(bytes_of_hex(&result)?),
        payload_hash: hash.as_deref().map(bytes_of_hex).transpose()?,
    })
}
