//! Replaces a consumer's recorded id rules if they are not in use. Only a start with changed rules does that.
//!
//! The record stays locked from the check to the replacement. That keeps out other starts, and the purge, which cannot
//! remove claims without setting the watermark. It does not keep out a process that has the old rules. Only a report
//! shows such a process, so one that writes none, or has yet to write its first, is not seen.

use inbox_core::__internal::with_causes;
use serde::{Deserialize, Serialize};

use super::id_rules::{IdChange, Rules, Usage};
use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::context::Context;
use crate::db::{ConsumerRow, ConsumerRows, InboxDatabase, Report, ReportRows, Timestamped};
use crate::reports::documents::ProcessReport;

/// A process's report in any form. Reading a [`ProcessReport`] directly would skip those that cannot be parsed.
#[derive(Serialize, Deserialize)]
struct AnyReport(serde_json::Value);

impl Report for AnyReport {
    const KIND: &'static str = ProcessReport::KIND;
}

/// Replaces the rules of all these records, or of none. Returns the changes that need an operator.
///
/// `changed` has each record as this start first read it and its configured rules, sorted by name.
pub(super) async fn replace_unused<Db: InboxDatabase>(
    cx: &Context<Db>,
    changed: &[(&ConsumerRow, &Rules)],
) -> Vec<IdChange> {
    let _turn = cx.write_permit().await;
    let replacing = async {
        let mut session = cx.open_session().await?;
        session.begin(&cx.begin).await?;
        let (mut replaced, mut refused) = (Vec::new(), Vec::new());
        for &(seen, configured) in changed {
            let mut row = session.consumers().locked(&seen.name).await?;
            // Another instance of this version may have replaced them.
            let Some(change) = row.id_change(configured) else {
                continue;
            };
            match usage(cx, session.tx(), seen, &row, configured).await? {
                Some(usage) => refused.push(change.because(usage)),
                None => {
                    row.replace_id_rules(&change, configured);
                    session.consumers().update(&row).await?;
                    replaced.push(row.name);
                }
            }
        }
        if refused.is_empty() {
            session.commit().await?;
            for consumer in replaced {
                tracing::info!(consumer, "replaced id rules that were never used");
            }
        } else {
            session.roll_back().await?;
        }
        session.release().await;
        Ok(refused)
    };
    let limit = STATEMENT_LIMIT.saturating_add(cx.settings.claim_timeout);
    let refused = with_timeout(limit, "checking the id rules", replacing).await;
    refused.unwrap_or_else(|error| {
        let changes = changed.iter().filter_map(|(row, it)| row.id_change(it));
        changes
            .map(|change| change.because(failed(&error)))
            .collect()
    })
}

/// Returns why a new consumer with these rules may not take the place of `old`, or `None` if it may.
pub(super) async fn of_predecessor<Db: InboxDatabase>(
    cx: &Context<Db>,
    old: &ConsumerRow,
    configured: &Rules,
) -> Option<Usage> {
    let reading = read(&cx.pool, cx.session_config.statements(), |conn, _| {
        Box::pin(usage(cx, conn, old, old, configured))
    });
    let found = with_timeout(STATEMENT_LIMIT, "checking the id rules", reading).await;
    found.unwrap_or_else(|error| Some(failed(&error)))
}

fn failed(error: &sqlx::Error) -> Usage {
    Usage::Unknown(format!("the check failed: {}", with_causes(error)))
}

/// Returns why the rules of `row` may not be replaced, or `None` if they may.
async fn usage<Db: InboxDatabase>(
    cx: &Context<Db>,
    conn: &mut Db::Connection,
    seen: &ConsumerRow,
    row: &ConsumerRow,
    configured: &Rules,
) -> sqlx::Result<Option<Usage>> {
    // The purge may have removed claims. It does not record whether an expired partition had any.
    if row.watermark.is_some() {
        return Ok(Some(Usage::Used));
    }
    // The reports come first, so that a process cannot claim a message and stop between the two reads.
    let (now, statements) = (Db::now(conn).await?, cx.session_config.statements());
    let mut reports = ReportRows::<Db>::new(conn, statements);
    let reports = reports.all::<AnyReport>(u32::MAX).await?;
    if ConsumerRows::<Db>::new(conn, statements)
        .has_ids(row)
        .await?
    {
        return Ok(Some(Usage::Used));
    }
    let unknown = |why: &str| Ok(Some(Usage::Unknown(why.to_owned())));
    let recorded = row.routing_entries();
    let Some(recorded) = recorded.filter(|all| all.iter().all(|it| it.is_understood())) else {
        return unknown("this version does not understand the record");
    };
    let mut sources = recorded.iter().flat_map(|it| &it.subscription.source);
    let is_missing = |source: &&String| {
        let mut own = configured.iter().flat_map(|it| &it.subscription.source);
        own.all(|it| it != *source)
    };
    if let Some(source) = sources.find(is_missing) {
        return unknown(&format!(
            "this process lacks the source `{source}`, which may belong to another one"
        ));
    }
    if cx.settings.report_interval.is_none() {
        return unknown("reports are turned off, so other processes cannot be seen");
    }
    // That process cannot have reported yet.
    if row.id_rules != seen.id_rules {
        return unknown("another process has changed the record during this start");
    }
    for Timestamped { written_at, report } in reports {
        let Ok(report) = ProcessReport::deserialize(report.0) else {
            return unknown("the report of another process cannot be read");
        };
        let process = Timestamped { written_at, report };
        // A process that only works on stored messages has no id rules, and lists no subscriptions.
        let mut subscriptions = process.report.subscriptions.iter();
        if process.is_running(now) && subscriptions.any(|(it, _)| it.consumer == row.name) {
            return Ok(Some(Usage::Running(process.report.process)));
        }
    }
    Ok(None)
}
