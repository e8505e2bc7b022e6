//! Keeps the records of the consumers and of the outbox up to date with this process's configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt as _;
use inbox_core::__internal::{ErrorClass, HandlerSpec};
use indexmap::IndexMap;

use super::id_rules::{IdChange, Rules};
use super::owners::foreign_consumers;
use super::receiving;
use super::relay::DeclaredRelay;
use super::renames::{Handover, Rename, Signature, by_queue};
use super::usage::{of_predecessor, replace_unused};
use crate::connection::with_timeout;
use crate::context::Context;
use crate::db::{
    BuildRecord, BuildRecords, ConsumerRow, FailureText, InboxDatabase, Owner, RecordedRetention,
    Standbys, period_start,
};
use crate::log_limit::log_limited;
use crate::log_mask::masked;
use crate::maintenance::partitions;
use crate::observe::{AlertDetail, AlertKind, Condition, Monitor, Subject};
use crate::settings::{Partitions, Retention, RoutingEntry, Subscription};
use crate::wording::format_duration;

/// How often a running process compares the rows with its configuration. This records its retention again after
/// an operator has reset it, or has restored a backup.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);

/// How long an alert lasts unless a refresh renews or clears it. An inbox that is only built never refreshes.
const ALERT_LIFETIME: Duration = REFRESH_INTERVAL.saturating_mul(5);

/// How soon a write that failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a start or a stop tries to update the holds on claims.
const RECEIVING_LIMIT: Duration = Duration::from_secs(1);

/// The values that this process records for one consumer.
#[derive(Default)]
struct Declared {
    id_rules: Rules,
    /// Includes those of a process that only works on stored messages.
    subscriptions: Vec<Subscription>,
    signatures: BTreeSet<Signature>,
    retention: RecordedRetention,
    standbys: Standbys,
    /// Whether the handlers have `created_at`.
    has_created_at: bool,
    partition_period: Option<Duration>,
}

/// The reason why a process may not start.
pub(crate) enum NotRegistered {
    /// Each text ends with the command that accepts the changed id rules or the renamed consumer.
    IdsChanged(Vec<String>),
    /// These consumers are partitioned, but their handlers have no `created_at`.
    Untimed(Vec<String>),
    Database(sqlx::Error),
}

impl From<sqlx::Error> for NotRegistered {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

pub(crate) struct ConsumerRecords {
    by_name: BTreeMap<String, Declared>,
    builds: Vec<BuildRecord>,
    relay: Option<DeclaredRelay>,
    /// Whether the last attempt to update the rows succeeded.
    is_written: bool,
}

impl ConsumerRecords {
    pub(crate) fn new(
        handlers: Vec<(HandlerSpec, RoutingEntry)>,
        builds: Vec<BuildRecord>,
        retention: &Retention,
        standbys: &Standbys,
        has_publisher: bool,
    ) -> Self {
        let whole_seconds = |time: Duration| Some(Duration::from_secs(time.as_secs()));
        let mut all = BTreeMap::<_, Declared>::new();
        for (spec, entry) in handlers {
            let declared = all.entry(entry.subscription.consumer.clone()).or_default();
            declared.subscriptions.push(entry.subscription.clone());
            // A process that only works on stored messages has not checked its retention against any source.
            if entry.id_rule.is_some() {
                declared.retention.processed = whole_seconds(retention.processed);
                declared.retention.stored = whole_seconds(retention.stored);
                declared.has_created_at = entry.has_created_at();
                declared.partition_period = retention
                    .partitions
                    .filter(|_| declared.has_created_at)
                    .map(Partitions::period);
                declared.signatures.extend(Signature::new(&spec, &entry));
                declared.id_rules.insert(entry);
            }
        }
        for declared in all.values_mut() {
            declared.standbys.clone_from(standbys);
        }
        Self {
            by_name: all,
            builds,
            relay: has_publisher.then(|| DeclaredRelay {
                retention: whole_seconds(retention.sent),
                standbys: standbys.clone(),
            }),
            is_written: false,
        }
    }

    /// Writes the records at startup, unless they have other id rules that may be in use, and nobody has accepted that.
    ///
    /// Returns the records as they were before this process wrote them.
    pub(crate) async fn register<Db: InboxDatabase>(
        &mut self,
        cx: &Context<Db>,
    ) -> Result<Vec<ConsumerRow>, NotRegistered> {
        let mut rows = cx.consumer_records().await?;
        self.check_created_at(&rows)?;
        let builds = cx.build_records().await?;
        let mut renames = self.renames(cx, &rows, &builds).boxed().await;
        renames.extend(foreign_consumers(&self.builds, &builds, &rows));
        if !renames.is_empty() {
            return Err(NotRegistered::IdsChanged(renames));
        }
        let changed = Vec::from_iter(self.id_changes(&rows).map(|(row, rules, _)| (row, rules)));
        if !changed.is_empty() {
            let refused = replace_unused(cx, &changed).boxed().await;
            if !refused.is_empty() {
                let texts = refused.iter().map(ToString::to_string);
                return Err(NotRegistered::IdsChanged(texts.collect()));
            }
            rows = cx.consumer_records().await?;
        }
        // Other processes must know about the standbys before this one commits a message.
        let can_wait = self.by_name.values().all(|it| it.standbys.is_empty())
            && self.relay.as_ref().is_none_or(|it| it.standbys.is_empty());
        match self.write(cx, &mut rows, true).await {
            Ok(()) => self.is_written = true,
            // On SQLite, any long transaction in another process causes this, and it must not prevent startup.
            Err(error) if can_wait && Db::classify(&error) == ErrorClass::Transient => {
                tracing::warn!("the consumer records are locked, and will be written later");
            }
            Err(error) => return Err(error.into()),
        }
        // Another process may have recorded other rules in the meantime.
        self.check_created_at(&rows)?;
        let unwritten = Vec::from_iter(self.id_changes(&rows).map(|(.., it)| it.to_string()));
        if !unwritten.is_empty() {
            return Err(NotRegistered::IdsChanged(unwritten));
        }
        for row in &rows {
            if let Some(declared) = self.by_name.get(&row.name) {
                declared.warn_of_longer_retention(row);
                if declared.partition_period.is_some() && row.partitioned_from.is_none() {
                    tracing::warn!(
                        "consumer `{0}` has run before, so its claims are not partitioned yet; once every running \
                         instance has `created_at`, run `inbox partitions start {0}`",
                        row.name
                    );
                }
            }
        }
        // The existing partitions may last for days, and the refresh tries again.
        let _ = self.create_partitions(cx, &rows).await;
        Ok(rows)
    }

    /// Describes each consumer that takes over messages from a recorded one that is in use.
    async fn renames<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        rows: &[ConsumerRow],
        builds: &BuildRecords,
    ) -> Vec<String> {
        let all = self.by_name.values().flat_map(|it| &it.subscriptions);
        let sources = BTreeSet::from_iter(all.filter_map(|it| it.source.as_deref()));
        let mut refused = Vec::new();
        for (new, declared) in &self.by_name {
            let (others, rules) = (
                || rows.iter().filter(|row| row.name != *new),
                &declared.id_rules,
            );
            let record = rows.iter().find(|row| row.name == *new);
            // A record that cannot be read is refused as a change of the id rules.
            let Some(had) = record.map_or(Some(Rules::new()), ConsumerRow::routing_entries) else {
                continue;
            };
            if others().any(|old| old.has_accepted(rules)) {
                continue;
            }
            for old in others() {
                let mut handovers = old.by_function(&declared.signatures);
                handovers.extend(by_queue(&old.name, new, &self.builds, builds));
                let remaining = self
                    .by_name
                    .get(&old.name)
                    .map_or(&[][..], |it| &it.subscriptions);
                let is_new = |handover: &Handover<'_>| {
                    let mut takers = had.iter().map(|it| &it.subscription).chain(remaining);
                    !takers.any(|it| handover.is_taken_by(it, &sources))
                };
                if let Some(handover) = handovers.into_iter().find(is_new)
                    && let Some(usage) = of_predecessor(cx, old, rules).await
                {
                    let old = &old.name;
                    refused.push(
                        Rename {
                            old,
                            new,
                            handover,
                            rules,
                            usage,
                        }
                        .to_string(),
                    );
                    break;
                }
            }
        }
        refused
    }

    /// Returns the consumers that get messages from all their sources in this process.
    fn receiving(&self, monitor: &Monitor) -> Vec<&str> {
        let health = monitor.health();
        let is_stopped = |name: &str, subscription: &Subscription| {
            let source = subscription.source.as_ref();
            let mut conditions = health.sources.iter().filter(|(it, _)| Some(it) == source);
            conditions.any(|(_, it)| matches!(it, Condition::Down { .. }))
                || health.alerts.iter().any(|it| {
                    matches!(it.kind, AlertKind::BreakerOpen | AlertKind::SourceHeld)
                        && (it.subject.source.as_ref() == source
                            || it.subject.consumer.as_deref() == Some(name))
                })
        };
        let receiving = self.by_name.iter().filter(|(name, it)| {
            !it.id_rules.is_empty() && !it.subscriptions.iter().any(|it| is_stopped(name, it))
        });
        receiving.map(|(name, _)| name.as_str()).collect()
    }

    /// Records who is receiving at a start or a stop without reports, which may come before the first refresh.
    async fn record_receiving<Db: InboxDatabase>(&self, cx: &Context<Db>) {
        let recording = async {
            let rows = cx.consumer_records().await?;
            receiving::record(cx, &rows, &self.receiving(&cx.monitor)).await
        };
        if cx.settings.report_interval.is_none()
            && let Err(error) =
                with_timeout(RECEIVING_LIMIT, "recording the holds", recording).await
        {
            tracing::debug!(
                error = masked(&error),
                "the holds on claims were not updated"
            );
        }
    }

    fn check_created_at(&self, rows: &[ConsumerRow]) -> Result<(), NotRegistered> {
        let untimed = self.untimed(rows);
        match untimed.is_empty() {
            true => Ok(()),
            false => Err(NotRegistered::Untimed(
                untimed.values().map(ToString::to_string).collect(),
            )),
        }
    }

    /// Describes each partitioned consumer whose messages this process would identify without a creation time.
    fn untimed<'s>(&'s self, rows: &'s [ConsumerRow]) -> IndexMap<&'s String, AlertDetail> {
        let untimed = self
            .partitioned(rows)
            .filter(|(_, declared)| !declared.has_created_at && !declared.id_rules.is_empty());
        let describe = |name| {
            AlertDetail::new(format!(
                "the claims of consumer `{name}` are partitioned by creation time"
            ))
            .cause("a handler without `created_at` would miss them and apply messages twice")
            .remedy("add the `created_at` that `inbox consumers list` shows")
        };
        untimed.map(|(name, _)| (name, describe(name))).collect()
    }

    /// Returns this process's partitioned consumers.
    fn partitioned<'s>(
        &'s self,
        rows: &'s [ConsumerRow],
    ) -> impl Iterator<Item = (&'s String, &'s Declared)> {
        let partitioned = rows.iter().filter(|row| row.partitioned_from.is_some());
        partitioned.filter_map(|row| self.by_name.get_key_value(&row.name))
    }

    /// Creates and checks each consumer's partitions. Logs every error, and returns the last one.
    async fn create_partitions<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        rows: &[ConsumerRow],
    ) -> sqlx::Result<()> {
        let (pool, statements) = (&cx.pool, cx.session_config.statements());
        let mut result = Ok(());
        for (consumer, _) in Vec::from_iter(self.partitioned(rows)) {
            let created = match partitions::may_change(pool, statements).await {
                Ok(true) => partitions::create(pool, statements, consumer, partitions::AHEAD).await,
                other => other.and(Ok(0)),
            };
            if let Err(error) = created {
                log_limited!(
                    warn,
                    consumer,
                    consumer,
                    error = FailureText::of_error(&error).masked(),
                    "partitions could not be created"
                );
                result = Err(error);
            }
            match partitions::problems(pool, statements, consumer).await {
                Ok(problems) => {
                    for (kind, detail) in problems {
                        update_alert(&cx.monitor, consumer, kind, detail);
                    }
                }
                Err(error) => {
                    log_limited!(
                        warn,
                        consumer,
                        consumer,
                        error = masked(&error),
                        "partitions could not be checked"
                    );
                    result = Err(error);
                }
            }
        }
        result
    }

    /// Returns the changes in the order of the consumers' names, each with its record and the configured rules.
    fn id_changes<'s>(
        &'s self,
        rows: &'s [ConsumerRow],
    ) -> impl Iterator<Item = (&'s ConsumerRow, &'s Rules, IdChange)> {
        self.by_name.iter().filter_map(|(name, declared)| {
            let row = rows.iter().find(|row| row.name == *name)?;
            Some((row, &declared.id_rules, row.id_change(&declared.id_rules)?))
        })
    }

    /// Refreshes the records until shutdown.
    pub(crate) async fn run<Db: InboxDatabase>(mut self, cx: Arc<Context<Db>>) {
        let [mut of_records, mut of_partitions] =
            ["consumer records", "partitions"].map(|it| cx.task_health(it));
        self.record_receiving(&cx).await;
        loop {
            let refreshing = async {
                let interval = if self.is_written {
                    REFRESH_INTERVAL
                } else {
                    RETRY_INTERVAL
                };
                tokio::time::sleep(interval).await;
                let mut rows = cx.consumer_records().await?;
                // This happens if an older backup is restored, or another version has replaced the rules.
                for (.., change) in self.id_changes(&rows) {
                    tracing::error!("{change}");
                }
                let mut untimed = self.untimed(&rows);
                for name in self.by_name.keys() {
                    let detail = untimed.swap_remove(name);
                    update_alert(&cx.monitor, name, AlertKind::CreatedAtMissing, detail);
                }
                self.write(&cx, &mut rows, false).await?;
                let created = self.create_partitions(&cx, &rows).await;
                cx.record_run(&mut of_partitions, &created);
                receiving::record(&cx, &rows, &self.receiving(&cx.monitor)).await
            };
            let Some(result) = cx.unless_stopped(refreshing).await else {
                return self.record_receiving(&cx).await;
            };
            cx.record_run(&mut of_records, &result);
            self.is_written = result.is_ok();
            if let Err(error) = result {
                tracing::debug!(
                    error = FailureText::of_error(&error).masked(),
                    "the consumer records could not be refreshed"
                );
            }
        }
    }

    /// Updates the records that are not up to date. Replaces `rows` with the rows that it read under lock.
    async fn write<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        rows: &mut Vec<ConsumerRow>,
        is_starting: bool,
    ) -> sqlx::Result<()> {
        if let Some(relay) = &self.relay {
            let recorded = relay.write(cx).await?;
            if is_starting {
                warn_if_longer(&Owner::Outbox, "sent", relay.retention, recorded.retention);
            }
        }
        let is_current = |(name, declared): (&String, &Declared)| {
            let mut rows = rows.iter();
            rows.any(|row| row.name == *name && declared.merged_into(row) == *row)
        };
        if self.by_name.iter().all(is_current) {
            return Ok(());
        }
        let writing = cx.transact("writing the consumer records", |session, _| {
            Box::pin(async move {
                let mut table = session.consumers();
                // In the order of their names, so that processes that start together cannot deadlock.
                for name in self.by_name.keys() {
                    table.lock(name).await?;
                }
                *rows = table.all().await?;
                for row in &mut *rows {
                    if let Some(declared) = self.by_name.get(&row.name) {
                        table.update(&declared.merged_into(row)).await?;
                        // A process that is already running may have uncommitted claims.
                        if is_starting
                            && row.has_no_id_rules()
                            && let Some(from) = declared.first_partition(row)
                            && table.newest_claim(&row.name).await?.is_none()
                        {
                            table.partition_from(&row.name, from).await?;
                            row.partitioned_from = Some(from);
                        }
                    }
                }
                Ok(())
            })
        });
        writing.await
    }
}

impl Declared {
    /// Returns where the partitions of a new consumer begin, if it is to be partitioned.
    fn first_partition(&self, row: &ConsumerRow) -> Option<SystemTime> {
        let oldest = SystemTime::now().checked_sub(self.retention.processed?);
        let period = self
            .partition_period
            .filter(|_| row.partitioned_from.is_none())?;
        Some(period_start(oldest.unwrap_or(UNIX_EPOCH), period))
    }

    fn warn_of_longer_retention(&self, row: &ConsumerRow) {
        let owner = Owner::Consumer(row.name.clone());
        let (own, recorded) = (self.retention, row.retention);
        warn_if_longer(&owner, "processed", own.processed, recorded.processed);
        warn_if_longer(&owner, "stored", own.stored, recorded.stored);
    }

    /// Keeps the longer retention, and adds the standbys and the id rules that may start. A recorded rule is not
    /// replaced or removed here.
    fn merged_into(&self, row: &ConsumerRow) -> ConsumerRow {
        let mut merged = row.clone();
        merged.retention = RecordedRetention {
            processed: self.retention.processed.max(row.retention.processed),
            stored: self.retention.stored.max(row.retention.stored),
        };
        merged.partition_period = self.partition_period.or(row.partition_period);
        if !self.standbys.is_empty() {
            merged.standbys = Some(merged.standbys.unwrap_or_default().union(&self.standbys));
        }
        merged.add_id_rules(&self.id_rules);
        if row.id_change(&self.id_rules).is_none() {
            merged.add_signatures(&self.signatures);
        }
        merged
    }
}

/// Warns if the recorded retention is longer. Another process may still need it, so only an operator can shorten it.
fn warn_if_longer(owner: &Owner, setting: &str, own: Option<Duration>, recorded: Option<Duration>) {
    if let Some((own, recorded)) = own.zip(recorded).filter(|(own, other)| own < other) {
        tracing::warn!(
            "`Retention::{setting}` is {}, but the purge keeps using the {} that another process recorded; if no \
             process needs that anymore, run `{}`",
            format_duration(own),
            format_duration(recorded),
            owner.command("reset-retention"),
        );
    }
}

/// Logs and raises an alert about a consumer, or clears it if there is no detail.
fn update_alert(monitor: &Monitor, consumer: &str, kind: AlertKind, detail: Option<AlertDetail>) {
    let alerts = monitor.alerts().about(Subject::consumer(consumer));
    match detail {
        Some(detail) => {
            tracing::error!("{detail}");
            alerts.raise_for(kind, detail, ALERT_LIFETIME);
        }
        None => alerts.set(kind, None),
    }
}
