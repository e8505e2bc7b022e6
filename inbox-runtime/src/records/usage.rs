//! Finds out whether a consumer's recorded id rules are in use. Only a start with changed rules asks.
//!
//! Nothing stops a process that has the old rules but has written no report. The developer who accepts the change
//! vouches that there is none, as an operator does.

use inbox_core::__internal::with_causes;

use super::id_rules::Usage;
use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::context::Context;
use crate::db::{ConsumerRow, ConsumerRows, InboxDatabase, ReportRows};
use crate::reports::documents::ProcessReport;

/// Checks on a connection of its own, before anything is recorded.
pub(super) async fn usage<Db: InboxDatabase>(cx: &Context<Db>, row: &ConsumerRow) -> Usage {
    let statements = cx.session_config.statements();
    let reading = read(&cx.pool, statements, |conn, statements| {
        Box::pin(read_usage::<Db>(conn, statements, row))
    });
    let usage = with_timeout(STATEMENT_LIMIT, "the check", reading).await;
    usage.unwrap_or_else(|error| Usage::Unknown(with_causes(&error)))
}

pub(super) async fn read_usage<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    row: &ConsumerRow,
) -> sqlx::Result<Usage> {
    // The purge may have removed claims. It does not record whether an expired partition had any.
    if row.watermark.is_some() {
        return Ok(Usage::Used);
    }
    // The reports come first, so that a process cannot claim a message and stop between the two reads.
    let now = Db::now(conn).await?;
    let mut reports = ReportRows::<Db>::new(conn, statements);
    let reports = reports.all::<ProcessReport>(u32::MAX).await?;
    if ConsumerRows::<Db>::new(conn, statements)
        .has_ids(row)
        .await?
    {
        return Ok(Usage::Used);
    }
    let running = reports
        .into_iter()
        .find(|it| it.is_running(now) && it.report.consumers.contains_key(&row.name));
    Ok(running.map_or(Usage::Unused, |it| Usage::Running(it.report.process)))
}
