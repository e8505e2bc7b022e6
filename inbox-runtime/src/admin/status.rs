//! The status of all processes, built from their reports.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;

use super::alerts::stopped_with;
use super::behind::name_rate_limit;
use super::locked::unless_locked;
use super::rate_limits::{RateLimitStatus, limits_of};
use super::{Admin, AdminError, ConsumerState, ConsumerStatus, Role, SourceStatus, TableStats};
use crate::db::{
    BlockingSession, ConsumerRow, InboxDatabase, RateLimitHold, RateLimitWait, Report, Timestamped,
    Unfinished,
};
use crate::observe::{Alert, AlertKind, IgnoredMessages, RejectedRequests};
use crate::reports::documents::{ProcessReport, TablesReport};
use crate::reports::merge::measure;
use crate::reports::verdict::{Facts, Verdict, judge};
use crate::settings::Subscription;

/// How long a process is listed after its last report.
const MAX_AGE: Duration = Duration::from_mins(10);

/// The state of every inbox that uses these tables. Returned by [`Admin::status`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for alert in admin.status().await?.alerts {
///     println!("{alert}");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, serde::Serialize)]
#[non_exhaustive]
pub struct Status {
    /// The [name of the installation](Admin::installation).
    pub installation: String,
    /// The problems that need an operator's attention: those that running processes report, and those in the tables.
    /// Each is listed once, however many processes have it, and the [most urgent](crate::monitor::AlertKind) first.
    pub alerts: Vec<Alert>,
    /// The database sessions that may have caused those alerts: one that holds a lock, and then one that holds an old
    /// snapshot. Only PostgreSQL shows them.
    pub blocking_sessions: Vec<BlockingSession>,
    /// The recorded consumers that no process has reported in the last hour. The lack of alerts says nothing about the
    /// messages that they have not stored.
    ///
    /// This is no alert, because it is normal for a consumer that was retired, or whose reports are turned off.
    pub unreported_consumers: Vec<String>,
    /// The subscriptions that have received no messages since the running processes started.
    ///
    /// This is normal for a rare message type, but it can also indicate a wrong `on`, `from` or queue name.
    pub unused_subscriptions: Vec<Subscription>,
    /// The messages that were dropped without a handler by the processes that reported in the last hour, the most
    /// frequent first. They raise no alert, but an unknown type can mean that a producer has renamed one.
    pub ignored: Vec<IgnoredMessages>,
    /// The requests that the webhooks of those processes have rejected, by source and status. They raise no alert,
    /// because a stranger can send them.
    pub rejected: Vec<RejectedRequests>,
    /// The rate limits that consumers are waiting for, the most messages first.
    pub rate_limits: Vec<RateLimitWait>,
    /// The rate limits of the running processes, by name.
    pub limits: BTreeMap<String, RateLimitStatus>,
    /// The holds that services have put on rate limits: up to 100, and those that end last come first.
    pub holds: Vec<RateLimitHold>,
    /// The number of dead letters, waiting messages and unsent messages.
    pub unfinished: Unfinished,
    /// When the rows behind `unfinished`, the [due](ConsumerStatus::due) messages and their alerts were counted, by the
    /// database's clock.
    #[serde(with = "crate::serde_time")]
    pub counted_at: SystemTime,
    /// The consumers that reported in the last hour, are paused, or have unfinished rows. Messages without a handler
    /// are counted under an empty name.
    pub consumers: BTreeMap<String, ConsumerStatus>,
    /// The sources of those consumers, by name. A queue appears once, even if processes have different names for it.
    /// Different queues with the same name are numbered, as in `orders (2)`.
    pub sources: BTreeMap<String, SourceStatus>,
    /// The processes that reported in the last ten minutes or
    /// [may hold deliveries](ProcessStatus::may_hold_deliveries), running ones first.
    pub processes: Vec<ProcessStatus>,
    /// Table statistics, which may be up to ten minutes old. Empty if a Citus worker node is down and none are that
    /// recent.
    pub tables: Vec<TableStats>,
}

/// The latest report of one process.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for process in admin.status().await?.processes {
///     println!("{} runs {:?}", process.name, process.consumers);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, serde::Serialize)]
#[non_exhaustive]
pub struct ProcessStatus {
    /// The host name, the process id and a random suffix.
    pub name: String,
    /// Whether the process is running, stopped or silent.
    pub state: ProcessState,
    /// When the process last reported, according to the database's clock.
    #[serde(with = "crate::serde_time")]
    pub reported_at: SystemTime,
    /// The name of each source, and whether it was up.
    pub sources: BTreeMap<String, bool>,
    /// The names of the consumers that the process runs.
    pub consumers: Vec<String>,
    /// Whether the process runs an outbox relay.
    pub has_relay: bool,
    /// Whether one of its handlers runs in stored mode.
    pub has_stored_handlers: bool,
    /// Whether the process read a broker, and has been silent for longer than its
    /// [`behind_threshold`](crate::InboxBuilder::behind_threshold), but less than an hour.
    ///
    /// If it still runs, it holds deliveries that no other process gets. This is no alert, because a machine that was
    /// replaced looks the same.
    pub may_hold_deliveries: bool,
    /// The alerts that the process has raised itself.
    pub alerts: Vec<Alert>,
}

/// The state of a process, inferred from its reports.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError, ProcessState};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// let processes = admin.status().await?.processes;
/// let running = processes.iter().filter(|process| process.state == ProcessState::Running).count();
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum ProcessState {
    /// The process is reporting on time.
    Running,
    /// The process has shut down.
    Stopped,
    /// The process stopped reporting without shutting down. It was killed, is frozen, or cannot reach the database.
    Silent,
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns the alerts, backlog and recent activity of all processes.
    ///
    /// One running process counts the rows for all readers, every [report](crate::InboxBuilder::report_interval), or up
    /// to six times less often if that is expensive. This call counts for itself only if those
    /// [counts](Status::counted_at) are stale, or older than the last action of an operator. It writes nothing.
    ///
    /// # Errors
    ///
    /// On PostgreSQL, returns [`AdminError::Locked`] after waiting ten seconds for a lock. Also returns an error if a
    /// query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let status = admin.status().await?;
    /// for (name, consumer) in &status.consumers {
    ///     println!("{name}: {} processed in the last hour", consumer.last_hour().processed);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn status(&self) -> Result<Status, AdminError> {
        let tables = &Db::table_names(self.statements()).plain;
        let reading = |pool| unless_locked(pool, tables, self.read_status().boxed());
        self.pool.with(reading).await
    }

    async fn read_status(&self) -> Result<Status, AdminError> {
        let node_alert = self.node_alert().await?;
        let now = self.now().await?;
        let mut reports = self.reports::<ProcessReport>(u32::MAX).await?;
        reports.retain(|it| it.age(now) < ProcessReport::LIFETIME);
        let tables = match self.recent_tables(now).await {
            Err(_) if node_alert.is_some() => None,
            measured => Some(measured?),
        };
        let running = running_reports(&reports, now);
        let counts = self.counts(!running.is_empty()).boxed().await?;
        let records = self.consumer_rows().await?;
        let paused = records.iter().filter(|it| it.paused_at.is_some());
        let paused = BTreeSet::from_iter(paused.map(|it| it.name.clone()));
        let mut activity = self
            .activity(&reports, &counts, &paused, now)
            .boxed()
            .await?;
        let facts = &Facts {
            now,
            reports: &reports,
            counts: &counts,
            trends: &activity.trends,
            paused: &paused,
            tables: tables.as_ref(),
            judged_at: self
                .reports::<Verdict>(1)
                .await?
                .pop()
                .map(|it| it.written_at),
        };
        let mut alerts = self
            .alerts(facts, &records, node_alert, &activity.behind)
            .boxed()
            .await?;
        let blocking_sessions = self.blocking_sessions(&alerts, facts).boxed().await;
        let is_locked = blocking_sessions.iter().any(|it| it.holds_lock);
        self.explain_overdue(&mut alerts, facts, &records, is_locked)
            .boxed()
            .await?;
        for (name, consumer) in &mut activity.consumers {
            consumer.oldest = facts.oldest(name);
            if consumer.state == ConsumerState::Running && facts.overdue(name).is_some() {
                consumer.state = ConsumerState::Overdue;
            }
        }
        for name in &paused {
            for other in stopped_with(name, &running) {
                if let Some(other) = activity.consumers.get_mut(other) {
                    other.stopped_by.push(name.clone());
                }
            }
        }
        let is_reported = |name: &String| {
            reports
                .iter()
                .any(|it| it.report.consumers.contains_key(name))
        };
        let mut status = Status {
            installation: self.installation_of(&running).await?,
            alerts,
            blocking_sessions,
            unreported_consumers: records
                .into_iter()
                .map(|it| it.name)
                .filter(|it| !is_reported(it))
                .collect(),
            unused_subscriptions: Vec::new(),
            ignored: ignored(&reports),
            rejected: rejected(&reports),
            rate_limits: counts.rate_limits.clone(),
            limits: limits_of(&running),
            holds: counts
                .holds
                .iter()
                .filter(|it| it.until > now)
                .cloned()
                .collect(),
            unfinished: counts.unfinished,
            counted_at: counts.counted_at,
            consumers: activity.consumers,
            sources: activity.sources,
            processes: Vec::new(),
            tables: tables.map(|it| table_stats(&it.report)).unwrap_or_default(),
        };
        status.add_reports(&reports, now);
        Ok(status)
    }

    /// Reaches the verdict, and adds what explains each alert.
    async fn alerts(
        &self,
        facts: &Facts<'_>,
        records: &[ConsumerRow],
        node_alert: Option<Alert>,
        behind: &BTreeMap<String, String>,
    ) -> Result<Vec<Alert>, AdminError> {
        let mut found = Vec::from_iter(node_alert);
        found.extend(self.gap_alerts().await?);
        found.extend(self.consumer_alerts(records, &facts.running()).await?);
        let mut alerts = judge(facts, found);
        for alert in alerts.iter_mut().filter(|it| it.kind == AlertKind::Behind) {
            let consumer = alert.subject.consumer.as_deref().unwrap_or_default();
            alert.detail.cause = behind.get(consumer).cloned();
            let mut limits = facts.counts.rate_limits.iter();
            if let Some(limited) = limits.find(|it| it.consumer == consumer) {
                let is_held = facts
                    .counts
                    .holds
                    .iter()
                    .any(|it| it.name == limited.name && it.until > facts.now);
                name_rate_limit(&mut alert.detail, &limited.name, is_held);
            }
        }
        self.explain_dead_letters(&mut alerts, facts.counts)
            .boxed()
            .await?;
        self.explain_blocked(&mut alerts, facts.counts)
            .boxed()
            .await?;
        self.explain_outbox(&mut alerts, facts).boxed().await?;
        Ok(alerts)
    }

    /// Returns a name that tells this installation from others, such as `staging, localhost:5433/shop, server 10.0.3.7`.
    ///
    /// It consists of the [namespace](crate::InboxBuilder::namespace) if running processes set one, the address of the
    /// tables, and the database server's own name or address. It has no credentials, and its format may change.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// println!("connected to {}", admin.installation().await?);
    /// # Ok(()) }
    /// ```
    pub async fn installation(&self) -> Result<String, AdminError> {
        let (now, reports) = (self.now().await?, self.reports(u32::MAX).await?);
        self.installation_of(&running_reports(&reports, now)).await
    }

    /// Returns the other consumers that [pausing](Self::pause) `consumer` stops, because they share a source with one
    /// of its inline handlers.
    ///
    /// The result comes from the [reports](crate::InboxBuilder::report_interval) of the consumer's running processes. If
    /// none is running, it comes from the last one that did, while its report is kept.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// if admin.stopped_by_pausing("billing").await?.is_empty() {
    ///     admin.as_operator("ada").pause("billing").await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn stopped_by_pausing(&self, consumer: &str) -> Result<Vec<String>, AdminError> {
        let (now, reports) = (self.now().await?, self.reports(u32::MAX).await?);
        let has_it = |report: &&ProcessReport| report.consumers.contains_key(consumer);
        let mut own = running_reports(&reports, now);
        own.retain(has_it);
        if own.is_empty() {
            own.extend(reports.iter().map(|it| &it.report).find(has_it));
        }
        let others = stopped_with(consumer, &own);
        Ok(others.into_iter().map(str::to_owned).collect())
    }

    /// Measures and returns the current size of each table.
    ///
    /// This can be slow for large tables. [`Status::tables`] has cached values.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    pub async fn table_stats(&self) -> Result<Vec<TableStats>, AdminError> {
        Ok(table_stats(&self.measure().await?))
    }

    async fn measure(&self) -> Result<TablesReport, AdminError> {
        self.read(|conn, statements| Box::pin(measure::<Db>(conn, *statements)))
            .await
    }

    /// Reuses earlier statistics, because they are expensive and change slowly.
    async fn recent_tables(
        &self,
        now: SystemTime,
    ) -> Result<Timestamped<TablesReport>, AdminError> {
        let is_recent = |it: &Timestamped<_>| it.age(now) < TablesReport::LIFETIME;
        if let Some(reported) = self.reports(1).await?.pop().filter(is_recent) {
            return Ok(reported);
        }
        let mut cache = self.cached_stats.lock().await;
        if let Some(own) = cache.clone().filter(is_recent) {
            return Ok(own);
        }
        let measured = Timestamped {
            written_at: now,
            report: self.measure().await?,
        };
        Ok(cache.insert(measured).clone())
    }

    pub(super) async fn latest_report<T: Report + Default + Send>(&self) -> Result<T, AdminError> {
        self.read_reports(|rows, _| Box::pin(rows.latest())).await
    }

    /// Returns the latest reports of one kind, newest first.
    pub(super) async fn reports<T: Report + Send>(
        &self,
        limit: u32,
    ) -> Result<Vec<Timestamped<T>>, AdminError> {
        self.read_reports(|rows, _| Box::pin(rows.all(limit))).await
    }
}

fn table_stats(report: &TablesReport) -> Vec<TableStats> {
    let stats = report.tables.iter().map(|table| TableStats {
        name: table.name.clone(),
        rows: table.rows,
        bytes: table.bytes,
        oldest: table.oldest,
        retention: table.retention,
        purge_lag: table.purge_lag,
    });
    stats.collect()
}

/// Adds up the ignored messages of all processes.
fn ignored(reports: &[Timestamped<ProcessReport>]) -> Vec<IgnoredMessages> {
    let mut sums = BTreeMap::<_, IgnoredMessages>::new();
    for own in reports.iter().flat_map(|it| &it.report.ignored) {
        sums.entry((&own.source, &own.message_type))
            .and_modify(|sum| {
                sum.count = sum.count.saturating_add(own.count);
                sum.last_at = sum.last_at.max(own.last_at);
            })
            .or_insert_with(|| own.clone());
    }
    let mut all = Vec::from_iter(sums.into_values());
    all.sort_by_key(|it| Reverse(it.count));
    all
}

/// Adds up the rejected requests of all processes.
fn rejected(reports: &[Timestamped<ProcessReport>]) -> Vec<RejectedRequests> {
    let mut sums = BTreeMap::<_, RejectedRequests>::new();
    for own in reports.iter().flat_map(|it| &it.report.rejected) {
        sums.entry((&own.source, own.status))
            .and_modify(|sum| {
                sum.count = sum.count.saturating_add(own.count);
                sum.last_at = sum.last_at.max(own.last_at);
            })
            .or_insert_with(|| own.clone());
    }
    sums.into_values().collect()
}

fn running_reports(reports: &[Timestamped<ProcessReport>], now: SystemTime) -> Vec<&ProcessReport> {
    let running = reports.iter().filter(|it| it.is_running(now));
    running.map(|it| &it.report).collect()
}

impl Status {
    /// Lists the processes and their unused subscriptions.
    fn add_reports(&mut self, reports: &[Timestamped<ProcessReport>], now: SystemTime) {
        let mut is_used = BTreeMap::new();
        for row @ Timestamped { report, written_at } in reports {
            let state = match report.next_in {
                None => ProcessState::Stopped,
                Some(_) if row.is_running(now) => ProcessState::Running,
                Some(_) => ProcessState::Silent,
            };
            if state == ProcessState::Running {
                for (subscription, deliveries) in &report.subscriptions {
                    *is_used.entry(subscription).or_insert(false) |= *deliveries > 0;
                }
            }
            let may_hold_deliveries = state == ProcessState::Silent
                && row.age(now) > report.limits.behind_threshold
                && report.backlogs.values().any(|it| it.has_queue);
            if row.age(now) < MAX_AGE || may_hold_deliveries {
                self.processes.push(ProcessStatus {
                    name: report.process.clone(),
                    state,
                    reported_at: *written_at,
                    sources: report.sources.clone().into_iter().collect(),
                    consumers: report
                        .consumers
                        .keys()
                        .filter(|name| !name.is_empty())
                        .cloned()
                        .collect(),
                    has_relay: report.has_relay,
                    has_stored_handlers: report
                        .subscriptions
                        .iter()
                        .any(|(it, _)| !report.inline.contains(it)),
                    may_hold_deliveries,
                    alerts: report.alerts.clone(),
                });
            }
        }
        is_used.retain(|_, is_used| !*is_used);
        self.unused_subscriptions = is_used.into_keys().cloned().collect();
        self.processes
            .sort_by_key(|process| (process.state != ProcessState::Running, process.name.clone()));
    }
}
