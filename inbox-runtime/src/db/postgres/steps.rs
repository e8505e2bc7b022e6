//! Steps on PostgreSQL. A lease or a result shares one round trip with its BEGIN and COMMIT.

use inbox_core::__internal::StepResult;
use sqlx::Postgres;

use super::durability::{push_commit, record_server};
use super::literals::{bytes_of_hex, text};
use super::prepared::Prepared;
use super::session::{between_transactions, push_begin};
use crate::db::database::Backend;
use crate::db::driver::begin::Begin;
use crate::db::driver::dialect::Hex;
use crate::db::tables::steps::{StepState, StepWrite};

/// A larger result is sent as a parameter, because its literal would cost more than the round trips that it saves.
const MAX_LITERAL_BYTES: usize = 64 * 1024;

pub(super) async fn commit_step(
    backend: &mut Backend<Postgres>,
    begin: &Begin,
    write: &StepWrite<'_>,
) -> sqlx::Result<Option<StepState>> {
    let row = format!(
        "{},{},{},'{}','{} seconds'",
        text(write.key.message_id.encoded()),
        text(write.key.consumer),
        text(write.step),
        write.lease.token(),
        write.lease.duration.as_secs_f64(),
    );
    let (statement, arguments) = match write.result {
        None => (Prepared::LeaseStep, row),
        Some((result, _)) if result.json.len() > MAX_LITERAL_BYTES => return Ok(None),
        Some((result, hash)) => {
            let (json, hash) = (Hex(&result.json), Hex(hash.as_bytes()));
            let arguments = format!(r"{row},E'\\x{json}',E'\\x{hash}'");
            (Prepared::StoreStep, arguments)
        }
    };
    backend.state.set_interruptible(None);
    let mut pipeline = between_transactions(backend)?;
    push_begin(&mut pipeline, begin);
    let upsert = pipeline.execute(statement, arguments);
    let commit = push_commit(&mut pipeline);
    let results = pipeline.run().await?;
    backend.state.is_open = false;
    record_server(&mut backend.state, &results, commit);

    let [row] = results.rows_of(upsert) else {
        return Ok(Some(StepState::Busy));
    };
    let Some(json) = row.optional_text(0)?.as_deref().map(bytes_of_hex) else {
        return Ok(Some(StepState::Leased));
    };
    Ok(Some(StepState::Completed {
        result: StepResult { json },
        payload_hash: row.optional_text(1)?.as_deref().map(bytes_of_hex),
    }))
}
