//! The task that reports this process's status to operators. It also takes turns at `merge.rs`, and runs `adopt.rs`.
//!
//! Processing does not depend on it. If it fails or is dropped, statistics are missing, and claims are kept longer.

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use indexmap::IndexMap;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::adopt::read_reports;
use super::documents::{Limits, ProcessReport, RegisteredHandler, TablesReport};
use super::merge::{
    REPORT_TIMEOUT, REPORTS_PER_WINDOW, measure_tables, merge_reports, take_merge_turn,
};
use super::snapshot::Snapshot;
use super::spare::connect_if_exhausted;
use crate::connection::with_timeout;
use crate::context::{Context, is_busy, is_outage};
use crate::db::{FailureText, InboxDatabase, ReportRows, Subscriptions};
use crate::log_limit::log_limited;
use crate::maintenance::turn::{Turn, take_turn, write_reports};
use crate::observe::{Condition, Subject};
use crate::process::Registered;
use crate::routing::Builds;
use crate::task::timeout;

/// The number of reports between table measurements. It is stretched so that measuring takes at most 1% of the time.
const REPORTS_PER_MEASUREMENT: u32 = 6;

/// How long an unfinished measurement keeps other processes from starting one.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_mins(5);

/// How long a shutdown waits for the last report.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Reporter<Db: InboxDatabase> {
    cx: Arc<Context<Db>>,
    interval: Duration,
    handlers: Vec<Arc<Registered<Db>>>,
    builds: Vec<Arc<Builds>>,
    /// The report as of the start. Only some of its parts change.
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
        builds: Vec<Arc<Builds>>,
        queues: IndexMap<String, String>,
        senders: BTreeSet<String>,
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
            report: ProcessReport {
                handlers: handlers.iter().map(|it| describe(it)).collect(),
                process: process_name(),
                limits,
                purge_interval,
                inline,
                leases,
                queues,
                senders,
                ..ProcessReport::default()
            },
            handlers,
            builds,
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
                        let pause = self.interval * (REPORTS_PER_MEASUREMENT - 1);
                        let taking = take_turn::<TablesReport, Db>(cx, "", MEASUREMENT_TIMEOUT);
                        let measured =
                            measuring.run(cx, limited(taking), limited(measure_tables(cx, pause)));
                        log::<Db>(&measured.await, "the tables could not be measured");
                    }
                    let merged = counting.run(
                        cx,
                        limited(take_merge_turn(cx, &self.report.limits)),
                        limited(merge_reports(cx)),
                    );
                    log::<Db>(&merged.await, "the unfinished rows could not be counted");
                    reported = limited(read_reports(cx, &self.report, measures)).await;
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
            read_reports(&self.cx, &self.report, false).await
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
        let is_short_lived = self.window.lock().snapshots.len() <= 1;
        if is_short_lived && self.cx.session_config.has_stalled_commit() {
            return Ok(());
        }
        self.write_report(None).await?;
        // If no process lives for a whole interval, none would merge and remove their reports.
        if is_short_lived && take_merge_turn(&self.cx, &self.report.limits).await? {
            merge_reports(&self.cx).await?;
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
        let snapshot = Snapshot::new(
            &self.cx.monitor,
            &self.cx.rate_limits,
            self.created_at.elapsed(),
        );
        let mut window = self.window.lock();
        let report = self.next_report(&snapshot, &window.start, next_in);
        window.snapshots.push_back(snapshot);
        if window.snapshots.len() >= REPORTS_PER_WINDOW as usize {
            window.start = window.snapshots.pop_front().unwrap_or_default();
        }
        report
    }

    fn next_report(
        &self,
        snapshot: &Snapshot,
        earlier: &Snapshot,
        next_in: Option<Duration>,
    ) -> ProcessReport {
        let (health, report) = (self.cx.monitor.health(), self.report.clone());
        let ages = self.cx.monitor.ages(report.limits.behind_threshold);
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
            consumers: snapshot.consumers_since(earlier, ages),
            backlogs: snapshot.sources_since(earlier),
            rate_limits: snapshot.limits_since(earlier),
            next_in,
            sources: sources
                .map(|(name, condition)| (name.clone(), *condition == Condition::Up))
                .collect(),
            namespace: Some(self.cx.session_config.namespace().to_owned()),
            has_relay: self.cx.without_publisher.is_none(),
            alerts: self.cx.monitor.alerts().all(),
            keeps: self.builds.iter().flat_map(|it| it.absent()).collect(),
            ..report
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
        idle_for: handler.counters.ages.idle_for(),
    }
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
