//! Shows in this process's health and gauges what the merged reports say.

use std::time::SystemTime;

use indexmap::IndexMap;

use super::documents::{ProcessReport, TablesReport, elapsed};
use super::estimate::Trends;
use super::verdict::Verdict;
use crate::connection::Checkout;
use crate::context::Context;
use crate::db::{InboxDatabase, ReportRows, RowCounts};
use crate::observe::{
    AlertDetail, AlertKind, HAS_METRICS, Monitor, Subject, record_counts, record_table_stats,
};

/// Passes the latest reports to this process's gauges and alerts, whichever process has written them.
pub(super) async fn read_reports<Db: InboxDatabase>(
    cx: &Context<Db>,
    own: &ProcessReport,
    includes_slow: bool,
) -> sqlx::Result<()> {
    let statements = cx.session_config.statements();
    let mut conn = Checkout::new(&cx.pool, statements).await?;
    let mut rows = ReportRows::<Db>::new(conn.get(), statements);
    let mut oldest = IndexMap::new();
    if let Some((verdict, now)) = rows.get::<Verdict>("").await? {
        adopt(&cx.monitor, own, &verdict, now);
        oldest = verdict.oldest;
    }
    if HAS_METRICS && let Some((counts, now)) = rows.get::<RowCounts>("").await? {
        // The trends are written together with the counts.
        let age = elapsed(counts.counted_at, now);
        record_counts(&counts.unfinished, age);
        let trends = rows.latest::<Trends>().await?.into_iter();
        let stats = trends
            .map(|(name, it)| {
                let stats = it.stats(oldest.get(&name).copied());
                (name, stats)
            })
            .collect();
        cx.monitor
            .set_backlog_stats(stats, own.limits.window.saturating_sub(age));
    }
    if includes_slow {
        update_gap_alerts(&cx.monitor, rows.gap_alerts().await?);
        if HAS_METRICS && let Some(row) = rows.all::<TablesReport>(1).await?.pop() {
            record_table_stats(&row.report.tables);
        }
    }
    conn.finish().await
}

/// Adds the alerts that concern this process to its health, for as long as the verdict is fresh.
fn adopt(monitor: &Monitor, own: &ProcessReport, verdict: &Verdict, now: SystemTime) {
    let age = elapsed(verdict.judged_at, now);
    if let Some(lifetime) = own.limits.verdict_lifetime().checked_sub(age) {
        let consumers = own.handlers.iter().map(|it| it.consumer.clone()).collect();
        let alerts = verdict.alerts_for(&own.process, &consumers);
        monitor.shared_alerts().replace(alerts, lifetime);
    }
}

/// Applies the gaps that other processes have found, and that operators have cleared, to this process's health.
fn update_gap_alerts(monitor: &Monitor, mut gaps: IndexMap<String, (SystemTime, String)>) {
    for (source, _) in &monitor.health().sources {
        let alerts = monitor.alerts().about(Subject::source(source));
        let detail = gaps
            .swap_remove(source)
            .map(|(_, description)| AlertDetail::of_gap(source, &description));
        alerts.set(AlertKind::MessagesMissed, detail);
    }
}
