//! Steps on MariaDB and MySQL. A lease takes one round trip, and on MariaDB so does a result.

use sqlx::MySql;

use super::dialect::{binary, seconds};
use crate::db::database::Backend;
use crate::db::driver::begin::{Begin, MAX_LOCK_WAIT};
use crate::db::driver::query::check_depth;
use crate::db::tables::steps::{StepRows, StepState, StepWrite, lease_sql};

pub(super) async fn commit_step(
    backend: &mut Backend<MySql>,
    begin: &Begin,
    write: &StepWrite<'_>,
) -> sqlx::Result<Option<StepState>> {
    let StepWrite {
        key, step, lease, ..
    } = *write;
    let Some((result, hash)) = write.result else {
        let values = [key.message_id.encoded(), key.consumer, step, &lease.token()].map(binary);
        let sql = lease_sql::<MySql>(&backend.statements.tables.steps, lease, values);
        let rows = backend.transact(begin, &sql.join("; ")).await?;
        return StepState::read(&rows).map(Some);
    };
    // A result must be a parameter, because the text of a statement can end up in logs. So it shares no round trip, and
    // must commit by itself. Only MariaDB can limit the waits of a single statement.
    if !backend.statements.flavor.is_mariadb {
        return Ok(None);
    }
    check_depth(&backend.tx)?;
    let for_row = seconds(begin.lock_timeout).to_string();
    let waits = backend
        .state
        .settings
        .waits(&for_row, seconds(MAX_LOCK_WAIT));
    // No timeout may interrupt a commit.
    let limits = format!("SET STATEMENT {waits}, max_statement_time = 0 FOR ");
    let (conn, statements) = backend.parts();
    let mut rows = StepRows::<MySql>::new(conn, statements, key);
    rows.store(&limits, step, result, hash).await
}
