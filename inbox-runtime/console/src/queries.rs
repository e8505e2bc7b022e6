//! The data that both the CLI and the dashboard read, beyond single calls to `Admin`.

use std::time::Duration;

use inbox_runtime::admin::{
    Admin, AdminError, AuditEntry, ConsumerRecord, ConsumerState, ConsumerStatus, Filter,
    OutboxEntry, OutboxState, ProcessState, Status, WaitingEntry, WaitingState,
};
use inbox_runtime::monitor::{Alert, AlertKind};
use inbox_runtime::{Envelope, InboxDatabase};

use crate::format::list;

/// When a repeated read of the status starts over. After a failover, its connection may never respond.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_mins(1);

/// The states of unsent messages with their names, the most urgent first.
pub(super) const OUTBOX_STATES: [(&str, OutboxState); 5] = [
    ("dead", OutboxState::Dead),
    ("deferred", OutboxState::Deferred),
    ("pending", OutboxState::Pending),
    ("resending", OutboxState::Resending),
    ("scheduled", OutboxState::Scheduled),
];

pub(super) fn waiting_state(name: &str) -> Result<WaitingState, String> {
    let all = || WaitingState::ALL.iter().copied();
    let found = all().find(|state| state.as_str() == name);
    found.ok_or_else(|| format!("expected one of {}", list(all().map(WaitingState::as_str))))
}

#[derive(serde::Serialize)]
pub(super) struct Unsent {
    pub(super) state: &'static str,
    #[serde(flatten)]
    pub(super) entry: OutboxEntry,
}

/// The oldest outbox messages in each state.
#[derive(Default)]
pub(super) struct UnsentPage {
    pub(super) entries: Vec<Unsent>,
    /// The states that have more messages, each with the id after which they continue.
    pub(super) next: Vec<(&'static str, i64)>,
}

/// Lists the outbox messages in each state, or `only` in one.
pub(super) async fn unsent<Db: InboxDatabase>(
    admin: &Admin<Db>,
    only: Option<&str>,
    filter: &Filter,
) -> Result<UnsentPage, AdminError> {
    let mut all = UnsentPage::default();
    for (state, value) in OUTBOX_STATES {
        if only.is_none_or(|only| only == state) {
            let page = admin.outbox().list(value, filter).await?;
            all.next.extend(page.next.map(|id| (state, id)));
            let entries = page.entries.into_iter();
            all.entries
                .extend(entries.map(|entry| Unsent { state, entry }));
        }
    }
    Ok(all)
}

/// Returns an unsent outbox message with its content.
pub(super) async fn unsent_message<Db: InboxDatabase>(
    admin: &Admin<Db>,
    id: i64,
) -> Result<(Unsent, Envelope), AdminError> {
    let row = unsent(admin, None, &Filter::new().id(id))
        .await?
        .entries
        .pop();
    // An operator needs the error of a row with invalid headers most of all.
    let envelope = admin.outbox().get(id).await.or_else(|error| match error {
        AdminError::Database(sqlx::Error::Decode(_)) => Ok(Some(Envelope::default())),
        error => Err(error),
    });
    let wanted = "unsent message";
    row.zip(envelope?)
        .ok_or(AdminError::NotInOutbox { id, wanted })
}

/// Lists waiting messages, and returns the id after which the list continues.
///
/// The first page has the most urgent ones. They keep changing places, so the next pages have all of them, by id.
pub(super) async fn waiting<Db: InboxDatabase>(
    admin: &Admin<Db>,
    filter: &Filter,
    after: Option<i64>,
    limit: u32,
) -> Result<(Vec<WaitingEntry>, Option<i64>), AdminError> {
    let page = paged(filter.clone(), after, limit);
    let entries = admin.messages().waiting(&page).await?;
    let last = entries.get(limit as usize - 1);
    let next = last.map(|it| after.map_or(0, |_| it.id.into()));
    Ok((entries, next))
}

pub(super) fn paged(filter: Filter, after: Option<i64>, limit: u32) -> Filter {
    after.into_iter().fold(filter.limit(limit), Filter::after)
}

pub(super) async fn latest_changes<Db: InboxDatabase>(
    admin: &Admin<Db>,
    limit: u32,
) -> Result<Vec<AuditEntry>, AdminError> {
    Ok(admin.audit_log(&Filter::new().limit(limit)).await?.entries)
}

pub(super) async fn record_of<Db: InboxDatabase>(
    admin: &Admin<Db>,
    name: &str,
) -> Result<ConsumerRecord, AdminError> {
    let (records, name) = (admin.consumers().await?, name.to_owned());
    let record = records.into_iter().find(|it| it.name == name);
    record.ok_or(AdminError::ConsumerNotFound { name })
}

/// Returns an error if a filter has no `matches` because it names a consumer that has never started.
pub(super) async fn check_consumer<Db: InboxDatabase>(
    admin: &Admin<Db>,
    filter: &Filter,
    matches: usize,
) -> Result<(), AdminError> {
    match filter.selected_consumer().filter(|_| matches == 0) {
        // Messages that no handler took have an empty name.
        None | Some("") => Ok(()),
        Some(name) => record_of(admin, name).await.map(drop),
    }
}

/// Falls back on the record for a consumer that has not reported in the last hour.
pub(super) fn status_of(record: &ConsumerRecord, status: &Status) -> ConsumerStatus {
    let mut consumer = status
        .consumers
        .get(&record.name)
        .cloned()
        .unwrap_or_default();
    if record.paused_at.is_some() {
        consumer.state = ConsumerState::Paused;
    }
    consumer
}

/// Returns the alerts about a consumer, its sources, and whatever else stops it, the most urgent first.
pub(super) fn alerts_of<'s>(
    status: &'s Status,
    name: &str,
    consumer: &ConsumerStatus,
) -> Vec<&'s Alert> {
    // Other services may share the tables, and their processes do not matter.
    let is_in_own_process = |kind| {
        status.processes.iter().any(|process| {
            process.state == ProcessState::Running
                && process.alerts.iter().any(|it| it.kind == kind)
                && process.consumers.iter().any(|it| it == name)
        })
    };
    let concerns = |alert: &&Alert| match (&alert.subject.consumer, &alert.subject.source) {
        (Some(subject), _) => {
            subject == name
                || (alert.kind == AlertKind::Paused && consumer.stopped_by.contains(subject))
        }
        (None, Some(source)) => consumer.sources.contains(source),
        (None, None) => stops_processing(alert.kind) && is_in_own_process(alert.kind),
    };
    status.alerts.iter().filter(concerns).collect()
}

/// Returns `true` for the kinds of alert that stop all or many of a consumer's messages.
pub(super) fn stops_processing(kind: AlertKind) -> bool {
    use AlertKind::{CrashLoop, MessagesMissed, Paused, RelayFailed};
    // Kinds are ordered by urgency.
    kind <= Paused && !matches!(kind, CrashLoop | RelayFailed | MessagesMissed)
}

/// Keeps only the alerts, sources and processes of one consumer.
pub(super) fn narrowed(mut status: Status, name: &str, consumer: &ConsumerStatus) -> Status {
    status.alerts = Vec::from_iter(alerts_of(&status, name, consumer).into_iter().cloned());
    status
        .sources
        .retain(|source, _| consumer.sources.contains(source));
    status
        .processes
        .retain(|process| process.consumers.iter().any(|it| it == name));
    status.rate_limits.retain(|it| it.consumer == name);
    status.limits.retain(|limit, it| {
        it.per_second.retain(|consumer, _| consumer == name);
        !it.per_second.is_empty()
            || status
                .rate_limits
                .iter()
                .any(|waiting| waiting.name == *limit)
    });
    status
        .holds
        .retain(|it| status.limits.contains_key(&it.name));
    status.unreported_consumers.retain(|it| it == name);
    status.consumers = [(name.to_owned(), consumer.clone())].into();
    status
}

/// A consumer's state does not tell about the breaker of a source, or about its own while it is paused.
pub(super) fn has_open_breaker(narrowed: &Status) -> bool {
    let mut kinds = narrowed.alerts.iter().map(|alert| alert.kind);
    kinds.any(|kind| matches!(kind, AlertKind::BreakerOpen | AlertKind::SourceHeld))
}
