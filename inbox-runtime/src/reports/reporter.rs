//! The task that reports this process's status to operators, and takes turns at merging the reports and measuring
//! the tables.
//!
//! Processing does not depend on it. If it fails or is dropped, only statistics are missing.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt as _;
use inbox_core::__internal::ErrorClass;
use indexmap::IndexMap;
use tokio_util::sync::CancellationToken;

use super::documents::{Limits, ProcessReport, TablesReport, elapsed};
use super::estimate::Trends;
use super::fleet::Fleet;
use super::history::{Bucket, Checkpoint};
use super::snapshot::Snapshot;
use crate::connection::{Checkout, read, with_timeout};
use crate::context::Context;
use crate::db::{InboxDatabase, Report, ReportRows, StatisticsRows, Subscriptions, read_expiries};
use crate::log_limit::log_limited;
use crate::observe::{AlertKind, Condition, Counts, HAS_METRICS, Subject, record_table_stats};
use crate::process::Registered;
use crate::task::timeout;

/// The number of reports over which rates are averaged.
const REPORTS_PER_WINDOW: u32 = 12;

/// The number of reports between table measurements. It is stretched so that measuring takes at most 1% of the time.
const REPORTS_PER_MEASUREMENT: u32 = 6;

const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an unfinished measurement keeps other processes from starting one.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_mins(5);

/// How long a shutdown waits for the last report.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Reporter<Db: InboxDatabase> {
    cx: Arc<Context<Db>>,
    interval: Duration,
    handlers: Vec<Arc<Registered<Db>>>,
    /// The parts of the report that never change.
    report: ProcessReport,
    created_at: Instant,
    /// The counters at the start of the window, and at each report since.
    window_start: Snapshot,
    snapshots: VecDeque<Snapshot>,
}

impl<Db: InboxDatabase> Reporter<Db> {
    pub(crate) fn new(
        cx: Arc<Context<Db>>,
        interval: Duration,
        handlers: Vec<Arc<Registered<Db>>>,
        leases: Vec<Subscriptions>,
        queues: IndexMap<String, String>,
    ) -> Self {
        let inline = handlers
            .iter()
            .filter(|one| !one.spec.is_stored())
            .flat_map(|one| &one.subscriptions)
            .map(|one| one.subscription.clone())
            .collect();
        let limits = Limits {
            behind_threshold: cx.settings.behind_threshold,
            window: interval * REPORTS_PER_WINDOW,
        };
        let purge_interval = cx.settings.retention.purge.map(|it| it.interval);
        Self {
            cx,
            interval,
            handlers,
            report: ProcessReport {
                process: process_name(),
                limits,
                purge_interval,
                inline,
                leases,
                queues,
                ..ProcessReport::default()
            },
            created_at: Instant::now(),
            window_start: Snapshot::default(),
            snapshots: VecDeque::new(),
        }
    }

    pub(crate) async fn run(mut self, handlers_ended: CancellationToken) {
        let reporting = async {
            for round in 0_u64.. {
                tokio::time::sleep(self.interval).await;
                let measures = round.is_multiple_of(REPORTS_PER_MEASUREMENT.into());
                if let Err(error) =
                    with_timeout(REPORT_TIMEOUT, "the report", self.report(measures)).await
                {
                    if matches!(&error, sqlx::Error::Io(it) if it.kind() == io::ErrorKind::TimedOut)
                    {
                        self.cx.session_config.set_stalled_commit(true);
                    }
                    log::<Db>(&error);
                }
            }
        };
        handlers_ended.run_until_cancelled(reporting).await;
        let _ = timeout(FINAL_REPORT_TIMEOUT, self.report_shutdown()).await;
    }

    async fn report_shutdown(&mut self) -> sqlx::Result<()> {
        if !self.snapshots.is_empty() {
            return self.write_counts(None).await;
        }
        let monitor = &self.cx.monitor;
        let can_write = monitor.health().database == Condition::Up
            && !self.cx.session_config.has_stalled_commit();
        if can_write && monitor.total() != Counts::default() {
            self.write_counts(None).await?;
            // If all processes are this short-lived, no other one merges and removes their reports.
            self.merge_reports().await?;
        }
        Ok(())
    }

    async fn report(&mut self, measures: bool) -> sqlx::Result<()> {
        // While commits stall, each report would leave a session on the server. Opening a session checks for that.
        if self.cx.session_config.has_stalled_commit() {
            self.cx.open_session().await?.release().await;
        }
        self.write_counts(Some(self.interval)).await?;
        if HAS_METRICS {
            self.export_trends().boxed().await?;
        }
        if measures {
            self.update_table_stats().await?;
        }
        self.merge_reports().boxed().await
    }

    async fn write_counts(&mut self, next_in: Option<Duration>) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let (_turn, mut conn) = cx
            .write_permit_with(Checkout::new(&cx.pool, statements))
            .await?;
        let snapshot = Snapshot::new(&cx.monitor, self.created_at.elapsed());
        let report = self.next_report(&snapshot, next_in);
        self.snapshots.push_back(snapshot);
        if self.snapshots.len() >= REPORTS_PER_WINDOW as usize {
            self.window_start = self.snapshots.pop_front().unwrap_or_default();
        }
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        rows.put(&report.process, &report, ProcessReport::LIFETIME)
            .await?;
        conn.finish().await
    }

    fn next_report(&self, snapshot: &Snapshot, next_in: Option<Duration>) -> ProcessReport {
        let (health, report) = (self.cx.monitor.health(), self.report.clone());
        let sources = health.sources.iter();
        let counters = self.handlers.iter().flat_map(|one| &one.subscriptions);
        ProcessReport {
            subscriptions: counters
                .map(|one| (one.subscription.clone(), one.deliveries.load(Relaxed)))
                .collect(),
            uptime: snapshot.uptime,
            consumers: snapshot.consumers_since(&self.window_start),
            backlogs: snapshot.sources_since(&self.window_start),
            next_in,
            sources: sources
                .map(|(name, condition)| (name.clone(), *condition == Condition::Up))
                .collect(),
            namespace: Some(self.cx.session_config.namespace().to_owned()),
            has_relay: self.cx.without_publisher.is_none(),
            alerts: health.alerts,
            ..report
        }
    }

    /// Commits the turn before the work begins. Behind a pooler, every other process would otherwise wait for its row.
    async fn take_turn<R: Report>(&self, time: Duration) -> sqlx::Result<bool> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let (_turn, mut conn) = cx
            .write_permit_with(Checkout::new(&cx.pool, statements))
            .await?;
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        let is_ours = rows.take_turn::<R>("", time).await?;
        conn.finish().await?;
        Ok(is_ours)
    }

    /// Updates the history and the trends, unless another process has done so within the interval.
    async fn merge_reports(&self) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let time = self.report.limits.window.min(REPORT_TIMEOUT);
        if !self.take_turn::<Checkpoint>(time).await? {
            return Ok(());
        }
        let begun = Instant::now();
        let reading = read(&cx.pool, statements, |conn, statements| {
            Box::pin(async move {
                let mut rows = ReportRows::<Db>::new(conn, *statements);
                let stored = rows.all::<Checkpoint>(1).await?.pop();
                let trends = rows.latest::<Trends>().await?;
                let reports = rows.all::<ProcessReport>(u32::MAX).await?;
                let now = Db::now(conn).await?;
                let due = StatisticsRows::<Db>::new(conn, *statements).due().await?;
                Ok((stored, trends, reports, now, due))
            })
        });
        let (stored, mut earlier, reports, now, due) = reading.await?;
        let (version, checkpoint) = stored.map(|it| (it.written_at, it.report)).unzip();
        let mut checkpoint = checkpoint.unwrap_or_default();

        let (ended, mut trends) = (checkpoint.merge(&reports), Trends::new());
        for (name, consumer) in Fleet::new(&reports, &due, now).consumers {
            let load = consumer.load(consumer.has_alert(name, AlertKind::Paused));
            checkpoint.record_backlog(name, load.backlog());
            let mut trend = earlier.swap_remove(name).unwrap_or_default();
            trend.observe(now, load);
            trends.insert(name.to_owned(), trend);
        }

        // The next turn follows the process that reports most often, or comes later if counting is expensive.
        let running = reports.iter().filter(|it| it.is_running(now));
        let window = running
            .map(|it| it.report.limits.window)
            .min()
            .unwrap_or_default();
        let next_in =
            (begun.elapsed() * 20).clamp(window / REPORTS_PER_WINDOW * 9 / 10, window / 2);
        let (_turn, mut conn) = cx
            .write_permit_with(Checkout::new(&cx.pool, statements))
            .await?;
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        // If the checkpoint is not written after these, the next turn writes them again.
        for bucket in &ended {
            let name = bucket.resolution.row_name(bucket.start);
            rows.put(&name, bucket, bucket.resolution.retention())
                .await?;
        }
        rows.put("", &trends, next_in).await?;
        rows.put_if_unchanged("", &checkpoint, next_in, version)
            .await?;
        if !ended.is_empty() {
            rows.remove_expired(&[ProcessReport::KIND, Bucket::KIND])
                .await?;
        }
        conn.finish().await
    }

    /// Passes the latest trends to this process's gauges, whichever process has computed them.
    async fn export_trends(&self) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let mut conn = Checkout::new(&cx.pool, statements).await?;
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        if let Some(row) = rows.all::<Trends>(1).await?.pop() {
            let age = elapsed(row.written_at, Db::now(conn.get()).await?);
            let lifetime = self.report.limits.window.saturating_sub(age);
            let stats = row.report.into_iter().map(|(name, it)| (name, it.stats()));
            cx.monitor.set_backlog_stats(stats.collect(), lifetime);
        }
        conn.finish().await
    }

    /// Applies the gaps that other processes have found, and that operators have cleared, to this process's health.
    fn update_gap_alerts(&self, mut gaps: IndexMap<String, (SystemTime, String)>) {
        for (source, _) in &self.cx.monitor.health().sources {
            let alerts = self.cx.monitor.alerts().about(Subject::source(source));
            let detail = gaps.swap_remove(source).map(|(_, detail)| detail);
            alerts.set(AlertKind::MessagesMissed, detail);
        }
    }

    /// Every process exports the latest statistics, so that its gauges stay current when another process measures.
    async fn update_table_stats(&self) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let time = self.interval * (REPORTS_PER_MEASUREMENT - 1);
        let is_ours = self.take_turn::<TablesReport>(MEASUREMENT_TIMEOUT).await?;
        let mut conn = Checkout::new(&cx.pool, statements).await?;
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        let mut stats = rows
            .all::<TablesReport>(1)
            .await?
            .pop()
            .map(|row| row.report);
        self.update_gap_alerts(rows.gap_alerts().await?);
        if is_ours {
            let begun = Instant::now();
            let new = stats.insert(measure::<Db>(conn.get(), statements).await?);
            let time = time.max(begun.elapsed() * 100);
            let _turn = cx.write_permit().await;
            let mut rows = ReportRows::<Db>::new(conn.get(), statements);
            rows.put("", &*new, time).await?;
        }
        if let Some(TablesReport { unfinished, tables }) = &stats {
            let lags = tables
                .iter()
                .map(|table| (table, table.purge_lag.unwrap_or_default()));
            record_table_stats(unfinished, lags);
        }
        conn.finish().await
    }
}

pub(crate) async fn measure<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<TablesReport> {
    let expiries = read_expiries::<Db>(conn, statements).await?;
    let mut rows = StatisticsRows::<Db>::new(conn, statements);
    Ok(TablesReport {
        unfinished: rows.unfinished().await?,
        tables: rows.sizes(&expiries).await?,
    })
}

/// Outages are logged at debug level, because other tasks already report them.
fn log<Db: InboxDatabase>(error: &sqlx::Error) {
    let (class, error) = (Db::classify(error), error as &dyn std::error::Error);
    match class {
        ErrorClass::Transient | ErrorClass::Outage | ErrorClass::Connection => {
            tracing::debug!(error, "no report could be written");
        }
        _ => log_limited!(
            warn,
            (),
            error,
            "no report could be written, so operators do not see this process"
        ),
    }
}

/// Returns a name such as `host:1234/a1f0`. The random suffix distinguishes inboxes in one process, and containers that
/// restart with the same process id.
fn process_name() -> String {
    let named = ["HOSTNAME", "COMPUTERNAME"]
        .iter()
        .find_map(|name| std::env::var(name).ok());
    let host = named
        .or_else(|| std::fs::read_to_string("/etc/hostname").ok())
        .unwrap_or_default();
    let host: String = host
        .chars()
        .filter(char::is_ascii_graphic)
        .take(100)
        .collect();
    format!("{host}:{}/{:04x}", std::process::id(), fastrand::u16(..))
}
