//! The task that reports this process's status to operators, and takes turns at measuring the tables.
//!
//! Processing does not depend on it. If it fails or is dropped, only statistics are missing.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use inbox_core::__private::ErrorClass;
use tokio_util::sync::CancellationToken;

use super::reports::{MessageCounts, ProcessReport, TablesReport};
use crate::connection::{Checkout, with_timeout};
use crate::context::Context;
use crate::db::{
    InboxDatabase, Report as _, ReportRows, StatisticsRows, Subscriptions, read_expiries,
};
use crate::observe::{AlertKind, Condition, Counts, Subject, record_table_stats};
use crate::process::Registered;

/// How long each minute's report is kept.
const HISTORY: Duration = Duration::from_mins(62);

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
    /// The last report that was written. `counts` holds the totals at that time.
    report: ProcessReport,
    counts: BTreeMap<String, Counts>,
    reported_at: Instant,
}

impl<Db: InboxDatabase> Reporter<Db> {
    pub(crate) fn new(
        cx: Arc<Context<Db>>,
        interval: Duration,
        handlers: Vec<Arc<Registered<Db>>>,
        leases: Vec<Subscriptions>,
        queues: BTreeMap<String, String>,
    ) -> Self {
        let inline = handlers
            .iter()
            .filter(|one| !one.spec.is_stored())
            .flat_map(|one| &one.subscriptions)
            .map(|one| one.subscription.clone())
            .collect();
        Self {
            cx,
            interval,
            handlers,
            report: ProcessReport {
                process: process_name(),
                inline,
                leases,
                queues,
                ..ProcessReport::default()
            },
            counts: BTreeMap::new(),
            reported_at: Instant::now(),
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
        // A process that never reported does not need to report its shutdown.
        if self.report.next_in.is_some() {
            let _ = tokio::time::timeout(FINAL_REPORT_TIMEOUT, self.write_counts(None)).await;
        }
    }

    async fn report(&mut self, measures: bool) -> sqlx::Result<()> {
        // While commits stall, each report would leave a session on the server. Opening a session checks for that.
        if self.cx.session_config.has_stalled_commit() {
            self.cx.open_session().await?.release().await;
        }
        self.write_counts(Some(self.interval)).await?;
        if measures {
            self.update_table_stats().await?;
        }
        Ok(())
    }

    async fn write_counts(&mut self, next_in: Option<Duration>) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let (_turn, mut conn) = cx
            .write_permit_with(Checkout::new(&cx.pool, statements))
            .await?;
        let now = Db::now(conn.get()).await?.duration_since(UNIX_EPOCH);
        let counts = BTreeMap::from_iter(cx.monitor.by_consumer());
        let report = self.next_report(now.unwrap_or_default().as_secs() / 60, &counts, next_in);
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        rows.put(
            &format!("{} {}", report.minute, report.process),
            &report,
            HISTORY,
        )
        .await?;
        conn.finish().await?;
        (self.report, self.counts) = (report, counts);
        self.reported_at = Instant::now();
        Ok(())
    }

    fn next_report(
        &self,
        minute: u64,
        counts: &BTreeMap<String, Counts>,
        next_in: Option<Duration>,
    ) -> ProcessReport {
        let (health, mut report) = (self.cx.monitor.health(), self.report.clone());
        if report.minute != minute {
            report.consumers.clear();
        }
        for (name, now) in counts {
            let new =
                MessageCounts::between(&self.counts.get(name).copied().unwrap_or_default(), now);
            report.consumers.entry(name.clone()).or_default().add(new);
            let rate = new.processed as f64 / self.reported_at.elapsed().as_secs_f64().max(0.001);
            report.rates.insert(name.clone(), rate);
        }
        let sources = health.sources.iter();
        let counters = self.handlers.iter().flat_map(|one| &one.subscriptions);
        ProcessReport {
            subscriptions: counters
                .map(|one| (one.subscription.clone(), one.deliveries.load(Relaxed)))
                .collect(),
            minute,
            next_in,
            sources: sources
                .map(|(name, condition)| (name.clone(), *condition == Condition::Up))
                .collect(),
            namespace: Some(self.cx.session_config.namespace().to_owned()),
            has_relay: self.cx.monitor.relay().is_some(),
            alerts: health.alerts,
            ..report
        }
    }

    /// Applies the gaps that other processes have found, and that operators have cleared, to this process's health.
    fn update_gap_alerts(&self, mut gaps: BTreeMap<String, (SystemTime, String)>) {
        for (source, _) in &self.cx.monitor.health().sources {
            let alerts = self.cx.monitor.alerts().about(Subject::source(source));
            let detail = gaps.remove(source).map(|(_, detail)| detail);
            alerts.set(AlertKind::MessagesMissed, detail);
        }
    }

    /// Every process exports the latest statistics, so that its gauges stay current when another process measures.
    async fn update_table_stats(&self) -> sqlx::Result<()> {
        let (cx, statements) = (&*self.cx, self.cx.session_config.statements());
        let time = self.interval * (REPORTS_PER_MEASUREMENT - 1);
        let (turn, mut conn) = cx
            .write_permit_with(Checkout::new(&cx.pool, statements))
            .await?;
        let mut rows = ReportRows::<Db>::new(conn.get(), statements);
        let is_ours = rows
            .take_turn::<TablesReport>("", MEASUREMENT_TIMEOUT)
            .await?;
        let mut stats = rows
            .all::<TablesReport>(1)
            .await?
            .pop()
            .map(|row| row.report);
        drop(turn);
        self.update_gap_alerts(rows.gap_alerts().await?);
        if is_ours {
            let begun = Instant::now();
            let new = stats.insert(measure::<Db>(conn.get(), statements).await?);
            let time = time.max(begun.elapsed() * 100);
            let _turn = cx.write_permit().await;
            let mut rows = ReportRows::<Db>::new(conn.get(), statements);
            rows.put("", &*new, time).await?;
            rows.remove_expired(&[ProcessReport::KIND]).await?;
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
        _ => tracing::warn!(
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
