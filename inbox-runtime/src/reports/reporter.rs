//! The task that reports this process's status to operators, and takes turns at counting rows, merging the reports
//! and measuring the tables.
//!
//! Processing does not depend on it. If it fails or is dropped, statistics are missing, and claims are kept longer.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use indexmap::IndexMap;
use tokio_util::sync::CancellationToken;

use super::documents::{Limits, ProcessReport, RegisteredHandler, TablesReport, elapsed};
use super::estimate::Trends;
use super::fleet::Fleet;
use super::history::{Bucket, Checkpoint};
use super::snapshot::Snapshot;
use super::spare::connect_if_exhausted;
use super::verdict::{Facts, Verdict};
use crate::connection::{Checkout, read, with_timeout};
use crate::context::{Context, is_busy, is_outage};
use crate::db::{
    ConsumerRows, FailureText, Holds, InboxDatabase, Report, ReportRows, RowCounts, StatisticsRows,
    Subscriptions, read_expiries,
};
use crate::log_limit::log_limited;
use crate::maintenance::turn::{Turn, take_turn, write_reports};
use crate::observe::{
    AlertDetail, AlertKind, Condition, HAS_METRICS, Subject, record_counts, record_table_stats,
};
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
    window: Mutex<Window>,
}

/// The counters at the start of the time over which rates are averaged, and at each report since.
#[derive(Default)]
struct Window {
    start: Snapshot,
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
            window: Mutex::default(),
        }
    }

    pub(crate) async fn run(self, handlers_ended: CancellationToken) {
        let cx = &*self.cx;
        let mut health = cx.task_health("report");
        let [mut counting, mut measuring] =
            ["counts", "table statistics"].map(|it| Turn::new(cx, it));
        let shared = cx.monitor.shared_alerts();
        shared.replace(Vec::new(), self.report.limits.verdict_lifetime());
        let mut next_round = tokio::time::Instant::now() + self.interval;
        self.report_startup(&handlers_ended).await;
        let reporting = async {
            for round in 0..u64::MAX {
                tokio::time::sleep_until(next_round).await;
                let measures = round.is_multiple_of(REPORTS_PER_MEASUREMENT.into());
                let mut reported = limited(self.write_report(Some(self.interval))).await;
                if reported.is_ok() {
                    if measures {
                        let taking = take_turn::<TablesReport, Db>(cx, "", MEASUREMENT_TIMEOUT);
                        let measured =
                            measuring.run(cx, limited(taking), limited(self.measure_tables()));
                        log::<Db>(&measured.await, "the tables could not be measured");
                    }
                    let merged = counting.run(
                        cx,
                        limited(self.take_merge_turn()),
                        limited(self.merge_reports()),
                    );
                    log::<Db>(&merged.await, "the unfinished rows could not be counted");
                    reported = limited(self.read_reports(measures)).await;
                }
                cx.record_run(&mut health, &reported);
                log::<Db>(
                    &reported,
                    "reporting failed, so operators may not see this process",
                );
                next_round = tokio::time::Instant::now() + self.interval;
            }
        };
        handlers_ended
            .run_until_cancelled(join(reporting, self.watch_pool()))
            .await;
        shared.clear();
        let _ = timeout(FINAL_REPORT_TIMEOUT, self.report_shutdown()).await;
    }

    /// Without this report, a process that dies within its first interval would leave no trace.
    async fn report_startup(&self, handlers_ended: &CancellationToken) {
        let mut writing = pin!(limited(async {
            self.write_report(Some(self.interval)).await?;
            // Otherwise its health would be good for an interval, which in a crash loop is most of the time.
            self.read_reports(false).await
        }));
        match handlers_ended.run_until_cancelled(&mut writing).await {
            Some(Ok(())) => tracing::debug!("reported the startup"),
            Some(failed) => log::<Db>(&failed, "the report at startup failed"),
            // If it were dropped, the server could apply it after the last report, and the shutdown would look like a
            // crash.
            None => _ = timeout(FINAL_REPORT_TIMEOUT, writing).await,
        }
    }

    /// Keeps reporting while the pool is exhausted. The rounds cannot, because they may be waiting for it.
    async fn watch_pool(&self) {
        loop {
            tokio::time::sleep(self.interval).await;
            let reporting = limited(async {
                let Some(mut conn) = connect_if_exhausted(&self.cx).await? else {
                    return Ok(());
                };
                let report = self.take_report(Some(self.interval));
                ReportRows::<Db>::new(conn.get(), self.cx.session_config.statements())
                    .put(&report.process, &report, ProcessReport::LIFETIME)
                    .await?;
                conn.finish().await
            });
            log::<Db>(&reporting.await, "reporting outside the pool failed");
        }
    }

    async fn report_shutdown(&self) -> sqlx::Result<()> {
        let is_short_lived = self.window().snapshots.len() <= 1;
        if is_short_lived && self.cx.session_config.has_stalled_commit() {
            return Ok(());
        }
        self.write_report(None).await?;
        // If no process lives for a whole interval, none would merge and remove their reports.
        if is_short_lived && self.take_merge_turn().await? {
            self.merge_reports().await?;
        }
        Ok(())
    }

    async fn write_report(&self, next_in: Option<Duration>) -> sqlx::Result<()> {
        let writing = write_reports(&self.cx, |mut rows, _| {
            let report = self.take_report(next_in);
            Box::pin(async move {
                rows.put(&report.process, &report, ProcessReport::LIFETIME)
                    .await
            })
        });
        writing.await
    }

    /// Reads the counters, and moves the window of the rates.
    fn take_report(&self, next_in: Option<Duration>) -> ProcessReport {
        let snapshot = Snapshot::new(&self.cx.monitor, self.created_at.elapsed());
        let mut window = self.window();
        let report = self.next_report(&snapshot, &window.start, next_in);
        window.snapshots.push_back(snapshot);
        if window.snapshots.len() >= REPORTS_PER_WINDOW as usize {
            window.start = window.snapshots.pop_front().unwrap_or_default();
        }
        report
    }

    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_report(
        &self,
        snapshot: &Snapshot,
        earlier: &Snapshot,
        next_in: Option<Duration>,
    ) -> ProcessReport {
        let (health, report) = (self.cx.monitor.health(), self.report.clone());
        let held = self.cx.monitor.held(report.limits.behind_threshold);
        let sources = health.sources.iter();
        let counters = self.handlers.iter().flat_map(|one| &one.subscriptions);
        ProcessReport {
            subscriptions: counters
                .map(|one| (one.subscription.clone(), one.deliveries.load(Relaxed)))
                .collect(),
            handlers: self.handlers.iter().map(|it| describe(it)).collect(),
            ignored: self.cx.monitor.ignored(),
            rejected: self.cx.monitor.rejected(),
            uptime: snapshot.uptime,
            consumers: snapshot.consumers_since(earlier, held),
            backlogs: snapshot.sources_since(earlier),
            next_in,
            sources: sources
                .map(|(name, condition)| (name.clone(), *condition == Condition::Up))
                .collect(),
            namespace: Some(self.cx.session_config.namespace().to_owned()),
            has_relay: self.cx.without_publisher.is_none(),
            alerts: self.cx.monitor.alerts().all(),
            ..report
        }
    }

    async fn take_merge_turn(&self) -> sqlx::Result<bool> {
        let time = self.report.limits.window.min(REPORT_TIMEOUT);
        take_turn::<Checkpoint, Db>(&self.cx, "", time).await
    }

    /// Counts the unfinished rows, and updates the history, the trends, the verdict and the holds.
    async fn merge_reports(&self) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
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
        let (stored, mut earlier, mut reports, tables, mut counts, holds, records) =
            reading.await?;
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
        let (held_at, held) = holds.map(|it| (it.written_at, it.report)).unzip();
        let held = held.unwrap_or_default();
        let mut holds = held.clone();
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
                if holds != held {
                    rows.put_holds(&holds, held_at).await?;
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

    async fn measure_tables(&self) -> sqlx::Result<()> {
        let (cx, begun) = (&*self.cx, Instant::now());
        let measuring = read(
            &cx.pool,
            cx.session_config.statements(),
            |conn, statements| Box::pin(measure::<Db>(conn, *statements)),
        );
        let stats = measuring.await?;
        let time = (self.interval * (REPORTS_PER_MEASUREMENT - 1)).max(begun.elapsed() * 100);
        write_reports(cx, |mut rows, _| {
            Box::pin(async move { rows.put("", &stats, time).await })
        })
        .await
    }

    /// Passes the latest reports to this process's gauges and alerts, whichever process has written them.
    async fn read_reports(&self, includes_slow: bool) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let mut conn = Checkout::new(&cx.pool, statements).await?;
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        let mut oldest = IndexMap::new();
        if let Some((verdict, now)) = rows.get::<Verdict>("").await? {
            self.adopt(&verdict, now);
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
                .set_backlog_stats(stats, self.report.limits.window.saturating_sub(age));
        }
        if includes_slow {
            self.update_gap_alerts(rows.gap_alerts().await?);
            if HAS_METRICS && let Some(row) = rows.all::<TablesReport>(1).await?.pop() {
                record_table_stats(&row.report.tables);
            }
        }
        conn.finish().await
    }

    /// Adds the alerts that concern this process to its health, for as long as the verdict is fresh.
    fn adopt(&self, verdict: &Verdict, now: SystemTime) {
        let age = elapsed(verdict.judged_at, now);
        if let Some(lifetime) = self.report.limits.verdict_lifetime().checked_sub(age) {
            let consumers = self
                .handlers
                .iter()
                .map(|it| it.spec.consumer.to_owned())
                .collect();
            let alerts = verdict.alerts_for(&self.report.process, &consumers);
            self.cx.monitor.shared_alerts().replace(alerts, lifetime);
        }
    }

    /// Applies the gaps that other processes have found, and that operators have cleared, to this process's health.
    fn update_gap_alerts(&self, mut gaps: IndexMap<String, (SystemTime, String)>) {
        for (source, _) in &self.cx.monitor.health().sources {
            let alerts = self.cx.monitor.alerts().about(Subject::source(source));
            let detail = gaps
                .swap_remove(source)
                .map(|(_, description)| AlertDetail::of_gap(source, &description));
            alerts.set(AlertKind::MessagesMissed, detail);
        }
    }
}

fn describe<Db: InboxDatabase>(handler: &Registered<Db>) -> RegisteredHandler {
    let owned = |names: &[&str]| names.iter().copied().map(str::to_owned).collect();
    RegisteredHandler {
        consumer: handler.spec.consumer.to_owned(),
        name: Subject::handler(&handler.spec).handler.unwrap_or_default(),
        sources: owned(handler.spec.from),
        types: owned(handler.spec.on),
        idle_for: handler.counters.held.idle_for(),
    }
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

fn limited<'a, T: 'a>(
    work: impl Future<Output = sqlx::Result<T>> + Send + 'a,
) -> BoxFuture<'a, sqlx::Result<T>> {
    with_timeout(REPORT_TIMEOUT, "the report", work).boxed()
}

/// Outages are logged at debug level, because other tasks already report them.
fn log<Db: InboxDatabase>(result: &sqlx::Result<()>, what: &str) {
    let Err(error) = result else { return };
    let text = FailureText::of_error(error);
    match is_busy::<Db>(error) || is_outage::<Db>(error) {
        true => tracing::debug!(error = text.masked(), "{what}"),
        false => log_limited!(warn, what, error = text.masked(), "{what}"),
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
