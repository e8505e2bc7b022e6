//! The work that one process does for all: counting rows, merging the reports and measuring the tables.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use indexmap::IndexMap;

use super::documents::{Limits, ProcessReport, TablesReport};
use super::estimate::Trends;
use super::fleet::Fleet;
use super::history::{Bucket, Checkpoint};
use super::verdict::{Facts, Verdict};
use crate::connection::read;
use crate::context::Context;
use crate::db::{
    ConsumerRows, Holds, InboxDatabase, Report, ReportRows, RowCounts, StatisticsRows,
    read_expiries,
};
use crate::maintenance::turn::{take_turn, write_reports};
use crate::observe::AlertKind;

/// The number of reports over which rates are averaged.
pub(super) const REPORTS_PER_WINDOW: u32 = 12;

pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn take_merge_turn<Db: InboxDatabase>(
    cx: &Context<Db>,
    limits: &Limits,
) -> sqlx::Result<bool> {
    let time = limits.window.min(REPORT_TIMEOUT);
    take_turn::<Checkpoint, Db>(cx, "", time).await
}

/// Counts the unfinished rows, and updates the history, the trends, the verdict and the holds.
pub(super) async fn merge_reports<Db: InboxDatabase>(cx: &Context<Db>) -> sqlx::Result<()> {
    let statements = cx.session_config.statements();
    let begun = Instant::now();
    let reading = read(&cx.pool, statements, |conn, statements| {
        Box::pin(async move {
            let mut rows = ReportRows::<Db>::new(conn, *statements);
            let stored = rows.all::<Checkpoint>(1).await?.pop();
            let trends = rows.latest::<Trends>().await?;
            let reports = rows.all::<ProcessReport>(u32::MAX).await?;
            let tables = rows.all::<TablesReport>(1).await?.pop();
            let counts = RowCounts::count::<Db>(conn, *statements).await?;
            let holds = ReportRows::<Db>::new(conn, *statements)
                .all::<Holds>(1)
                .await?
                .pop();
            let records = ConsumerRows::<Db>::new(conn, *statements).all().await?;
            Ok((stored, trends, reports, tables, counts, holds, records))
        })
    });
    let (stored, mut earlier, mut reports, tables, mut counts, holds, records) = reading.await?;
    let (now, cost) = (counts.counted_at, begun.elapsed());
    let (version, checkpoint) = stored.map(|it| (it.written_at, it.report)).unzip();
    let mut checkpoint = checkpoint.unwrap_or_default();

    let (ended, mut trends) = (checkpoint.merge(&reports), Trends::new());
    reports.retain(|it| it.age(now) < ProcessReport::LIFETIME);
    let (mut paused, mut progress) = (BTreeSet::new(), IndexMap::new());
    for (name, consumer) in Fleet::new(&reports, &counts.backlogs, now).consumers {
        let is_paused = consumer.has_alert(name, AlertKind::Paused);
        paused.extend(is_paused.then(|| name.to_owned()));
        let load = consumer.load(is_paused);
        if consumer.is_receiving(name) {
            progress.insert(name, load.catch_up());
        }
        checkpoint.record_backlog(name, load.backlog());
        let mut trend = earlier.swap_remove(name).unwrap_or_default();
        trend.observe(now, load);
        trends.insert(name.to_owned(), trend);
    }
    let (written_at, before) = holds.map(|it| (it.written_at, it.report)).unzip();
    let before = before.unwrap_or_default();
    let mut holds = before.clone();
    holds.observe(&records, now, &progress);
    let verdict = Verdict::new(&Facts {
        now,
        reports: &reports,
        counts: &counts,
        trends: &trends,
        paused: &paused,
        tables: tables
            .as_ref()
            .filter(|it| it.age(now) < TablesReport::LIFETIME),
        judged_at: Some(now),
    });

    // The next turn follows the process that reports most often, or comes later if counting is expensive.
    let running = reports.iter().filter(|it| it.is_running(now));
    let window = running
        .map(|it| it.report.limits.window)
        .min()
        .unwrap_or_default();
    let next_in = (cost * 100).clamp(window / REPORTS_PER_WINDOW * 9 / 10, window / 2);
    // The next process looks for the turn only when it reports, and one turn may be lost.
    counts.lifetime = (cost + next_in + window / REPORTS_PER_WINDOW) * 2;
    let writing = write_reports(cx, |mut rows, _| {
        Box::pin(async move {
            // If the checkpoint is not written after these, the next turn writes them again.
            for bucket in &ended {
                let name = bucket.resolution.row_name(bucket.start);
                rows.put(&name, bucket, bucket.resolution.retention())
                    .await?;
            }
            rows.put("", &counts, next_in).await?;
            rows.put("", &trends, next_in).await?;
            rows.put("", &verdict, next_in).await?;
            if holds != before {
                rows.put_holds(&holds, written_at).await?;
            }
            rows.put_if_unchanged("", &checkpoint, next_in, version)
                .await?;
            if !ended.is_empty() {
                rows.remove_expired(&[ProcessReport::KIND, Bucket::KIND])
                    .await?;
            }
            Ok(())
        })
    });
    writing.await?;
    tracing::debug!(?cost, ?next_in, "counted the unfinished rows");
    Ok(())
}

/// Measures the tables, and leaves the next turn for at least `min_pause`.
pub(super) async fn measure_tables<Db: InboxDatabase>(
    cx: &Context<Db>,
    min_pause: Duration,
) -> sqlx::Result<()> {
    let begun = Instant::now();
    let measuring = read(
        &cx.pool,
        cx.session_config.statements(),
        |conn, statements| Box::pin(measure::<Db>(conn, *statements)),
    );
    let stats = measuring.await?;
    let time = min_pause.max(begun.elapsed() * 100);
    write_reports(cx, |mut rows, _| {
        Box::pin(async move { rows.put("", &stats, time).await })
    })
    .await
}

pub(crate) async fn measure<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<TablesReport> {
    let expiries = read_expiries::<Db>(conn, statements).await?;
    let mut rows = StatisticsRows::<Db>::new(conn, statements);
    Ok(TablesReport {
        tables: rows.sizes(&expiries).await?,
    })
}
