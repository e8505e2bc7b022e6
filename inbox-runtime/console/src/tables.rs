//! The tables that the CLI and the dashboard share.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_runtime::Envelope;
use inbox_runtime::admin::{
    AuditEntry, BlockedKey, ConsumerState, ConsumerStatus, DeadLetterCause, DeadLetterEntry,
    DeadLetterReason, MessageCounts, OutboxEntry, Partition, ProcessState, ProcessedEntry,
    ReplayCheck, Schedule, Status, TableStats, Unfinished, WaitingDetails, WaitingEntry,
    WaitingState,
};
use inbox_runtime::monitor::{Alert, AlertKind};
use serde::Serialize;

use super::format;
use super::queries::{Unsent, alerts_of, stops_processing};
use super::table::Cell::{self, Bytes, Count, Empty, Figure, Id, Number, Rate, Span, Time};
use super::table::Table;

/// The minimum age of a table's oldest row for a growth estimate.
const MIN_SPAN: Duration = Duration::from_mins(10);

pub(super) fn consumer_name(name: &str) -> &str {
    if name.is_empty() {
        "(no handler)"
    } else {
        name
    }
}

/// Shows a state that is not always a problem. The alerts decide that, so nothing is red under a green headline.
fn warning(status: &Status, word: &'static str) -> Cell {
    match status.alerts.is_empty() {
        true => Cell::text(word),
        false => Cell::state(word, false),
    }
}

pub(super) fn unfinished(found: &Unfinished) -> Table {
    let outbox = found.outbox;
    let unsent = outbox.pending + outbox.deferred + outbox.resending;
    let unless_none = |count, age| if_any(count, |_| Span(age));
    let row = [
        ("dead letters", if_any(found.dead_letters, Count)),
        ("waiting", if_any(found.waiting, Count)),
        ("blocked keys", if_any(found.blocked_keys, Count)),
        ("outbox unsent", if_any(unsent, Count)),
        ("outbox lag", unless_none(unsent, outbox.lag)),
        ("outbox dead", if_any(outbox.dead, Count)),
    ];
    Table::new("Unfinished", "", [row])
}

/// Returns the consumers that need attention, and then the others.
pub(super) fn by_urgency(status: &Status) -> Vec<(&String, &ConsumerStatus)> {
    let mut all = Vec::from_iter(&status.consumers);
    all.sort_by_cached_key(|(name, consumer)| {
        name.is_empty()
            || !matches!(
                consumer_state(status, name, consumer),
                Cell::State(_, false)
            )
    });
    all
}

pub(super) fn consumers(status: &Status) -> Table {
    let rows = by_urgency(status).into_iter().map(|(name, consumer)| {
        let errors = consumer.minutes.iter().map(errors).sum();
        [
            ("consumer", Cell::text(consumer_name(name))),
            (
                "state",
                if name.is_empty() {
                    Empty
                } else {
                    consumer_state(status, name, consumer)
                },
            ),
            ("oldest", oldest(consumer)),
            (
                "backlog",
                backlog(consumer.backlog, consumer.is_backlog_partial),
            ),
            ("blocked", if_any(consumer.blocked, Count)),
            ("msg/s", throughput(consumer.per_second, consumer.processes)),
            ("median", handler_time(consumer.median)),
            ("p99", handler_time(consumer.p99)),
            ("busy", busy(consumer)),
            ("errors/h", if_any(errors, Number)),
        ]
    });
    Table::new("Consumers", "No inbox has reported in the last hour.", rows)
}

/// A running consumer shows its worst problem, because it may be processing nothing.
pub(super) fn consumer_state(status: &Status, name: &str, consumer: &ConsumerStatus) -> Cell {
    let alerts = alerts_of(status, name, consumer);
    let has = |kind| alerts.iter().any(|it| it.kind == kind);
    let cause = alerts.iter().find(|it| stops_processing(it.kind));
    match consumer.state {
        ConsumerState::Running | ConsumerState::Behind | ConsumerState::Overdue
            if let Some(cause) = cause =>
        {
            let words = match cause.kind {
                AlertKind::Paused => "stopped by a pause".to_owned(),
                kind => format::alert_kind(kind),
            };
            Cell::state(words, false)
        }
        ConsumerState::Running if has(AlertKind::BlockedKeys) => Cell::state("blocked keys", false),
        ConsumerState::Running if has(AlertKind::DeadLetters) => Cell::state("dead letters", false),
        ConsumerState::Running => Cell::state("running", true),
        ConsumerState::Failing => Cell::state("failing", false),
        ConsumerState::Behind => Cell::state("behind", false),
        ConsumerState::Overdue => Cell::state("overdue", false),
        ConsumerState::Paused => Cell::state("paused", false),
        ConsumerState::BreakerOpen => Cell::state("breaker open", false),
        ConsumerState::NotRunning => warning(status, "not running"),
        ConsumerState::NotReporting => warning(status, "not reporting"),
        other => Cell::debug(other),
    }
}

pub(super) fn handlers(consumer: &ConsumerStatus) -> Table {
    let rows = consumer.handlers.iter().map(|handler| {
        [
            ("handler", Cell::text(&handler.name)),
            (
                "last message",
                handler
                    .last_message_at
                    .map_or(Cell::text("none since startup"), Time),
            ),
            (
                "period",
                Cell::text(format!("last {}", format::span(handler.period))),
            ),
            ("processed", Number(handler.counts.processed)),
            ("failed attempts", if_any(handler.counts.failures, Number)),
            ("dead letters", if_any(handler.counts.dead_letters, Number)),
            ("mean time", handler_time(handler.mean)),
            (
                "share of time",
                Figure(format!("{:.0}%", handler.share * 100.0)),
            ),
        ]
    });
    Table::new("Handlers", "", rows)
}

pub(super) fn oldest(consumer: &ConsumerStatus) -> Cell {
    consumer
        .oldest
        .map_or_else(|| Figure("unknown".to_owned()), Span)
}

pub(super) fn backlog(count: Option<u64>, is_partial: bool) -> Cell {
    match count {
        Some(count) if is_partial => Figure(format!("{}+", format::number(count))),
        Some(count) => Number(count),
        None => Figure("unknown".to_owned()),
    }
}

/// Is empty instead of zero without processes, because one that does not report may still be working.
pub(super) fn throughput(per_second: f64, processes: u64) -> Cell {
    if_any(processes, |_| Rate(per_second))
}

/// Most dead letters also count as a failed attempt, but a message can be dead-lettered without one.
pub(super) fn errors(minute: &MessageCounts) -> u64 {
    minute.failures.max(minute.dead_letters)
}

pub(super) fn if_any(count: u64, cell: impl FnOnce(u64) -> Cell) -> Cell {
    if count == 0 { Empty } else { cell(count) }
}

pub(super) fn handler_time(time: Option<Duration>) -> Cell {
    time.map_or(Empty, |time| Figure(format::latency(time)))
}

pub(super) fn busy(consumer: &ConsumerStatus) -> Cell {
    consumer
        .utilization
        .map_or(Empty, |share| Figure(format!("{:.0}%", share * 100.0)))
}

fn has_source_down(alerts: &[Alert]) -> bool {
    alerts.iter().any(|it| it.kind == AlertKind::SourceDown)
}

pub(super) fn sources(status: &Status) -> Table {
    let rows = status.sources.iter().map(|(name, source)| {
        let state = match (source.connected, source.processes) {
            (_, 0) => warning(status, "no reports"),
            // The report at startup precedes the first connection.
            (connected, all) if connected < all && !has_source_down(&status.alerts) => {
                Cell::text("connecting")
            }
            (0, _) => Cell::state("down", false),
            (connected, all) if connected < all => Cell::state("partly down", false),
            _ => Cell::state("up", true),
        };
        [
            ("source", Cell::text(name)),
            ("state", state),
            ("backlog", backlog(source.backlog, false)),
            ("msg/s", throughput(source.per_second, source.processes)),
            ("consumers", Cell::text(source.consumers.join(", "))),
            ("queue", source.queue.as_ref().into()),
        ]
    });
    Table::new("Sources", "No sources.", rows)
}

pub(super) fn consumer_records(records: &[inbox_runtime::admin::ConsumerRecord]) -> Table {
    let rows = records.iter().map(|record| {
        [
            ("consumer", Cell::text(&record.name)),
            (
                "processed retention",
                record.processed_retention.map_or(Empty, Span),
            ),
            (
                "stored retention",
                record.stored_retention.map_or(Empty, Span),
            ),
            ("watermark", record.watermark.map_or(Empty, Time)),
            (
                "partitioned from",
                record.partitioned_from.map_or(Empty, Time),
            ),
            ("waits for", record.standbys.as_ref().into()),
            ("paused at", record.paused_at.map_or(Empty, Time)),
            ("paused by", record.paused_by.as_ref().into()),
            (
                "claims held since",
                record.claims_held_since.map_or(Empty, Time),
            ),
        ]
    });
    Table::new("Consumers", "No inbox has started on these tables.", rows)
        .without_empty("waits for")
        .without_empty("claims held since")
}

pub(super) fn subscriptions(status: &Status, consumer: &ConsumerStatus) -> Table {
    let rows = consumer.subscriptions.iter().map(|it| {
        let is_unused = status.unused_subscriptions.contains(it);
        [
            ("source", or_any(it.source.as_deref())),
            ("type", or_any(it.message_type.as_deref())),
            (
                "note",
                Cell::text(if is_unused {
                    "no messages since startup"
                } else {
                    ""
                }),
            ),
        ]
    });
    Table::new("Subscriptions", "None.", rows)
}

fn or_any(name: Option<&str>) -> Cell {
    Cell::text(name.unwrap_or("*"))
}

pub(super) fn unused_subscriptions(status: &Status) -> Table {
    let rows = status.unused_subscriptions.iter().map(|unused| {
        [
            ("consumer", Cell::text(&unused.consumer)),
            ("source", or_any(unused.source.as_deref())),
            ("type", or_any(unused.message_type.as_deref())),
        ]
    });
    Table::new(
        "Subscriptions with no messages since startup",
        "None.",
        rows,
    )
}

pub(super) fn ignored(status: &Status) -> Table {
    let rows = status.ignored.iter().map(|ignored| {
        let type_name = ignored.message_type.as_deref().unwrap_or("(other types)");
        let reason = match ignored.is_unknown {
            true => "unknown type",
            false => "ignored by name",
        };
        [
            ("source", Cell::text(&ignored.source)),
            ("type", Cell::text(type_name)),
            ("reason", Cell::text(reason)),
            ("messages", Number(ignored.count)),
            ("last", Time(ignored.last_at)),
        ]
    });
    Table::new("Ignored messages", "None.", rows)
}

pub(super) fn rejected(status: &Status) -> Table {
    let rows = status.rejected.iter().map(|rejected| {
        [
            ("source", Cell::text(&rejected.source)),
            ("status", Cell::text(rejected.status.to_string())),
            ("requests", Number(rejected.count)),
            ("last", Time(rejected.last_at)),
        ]
    });
    Table::new("Rejected requests", "None.", rows)
}

/// Has a row for each consumer that uses a limit or waits for it, and one for each idle limit.
pub(super) fn rate_limits(status: &Status) -> Table {
    let mut users = BTreeMap::<_, (f64, u64)>::new();
    for waiting in &status.rate_limits {
        users
            .entry((&waiting.name, Some(&waiting.consumer)))
            .or_default()
            .1 = waiting.messages;
    }
    for (name, limit) in &status.limits {
        for (consumer, calls) in &limit.per_second {
            users.entry((name, Some(consumer))).or_default().0 = *calls;
        }
        if !users.keys().any(|(used, _)| *used == name) {
            users.insert((name, None), (0.0, 0));
        }
    }
    let rows = users
        .into_iter()
        .map(|((name, consumer), (calls, waiting))| {
            let rates = status.limits.get(name).map(|it| it.rates.join(" or "));
            [
                ("limit", Cell::text(name)),
                ("rate", rates.as_ref().into()),
                ("consumer", consumer.into()),
                ("calls/s", if rates.is_some() { Rate(calls) } else { Empty }),
                ("waiting", Count(waiting)),
            ]
        });
    Table::new("Rate limits", "None.", rows)
}

pub(super) fn holds(status: &Status) -> Table {
    let rows = status.holds.iter().map(|hold| {
        [
            ("limit", Cell::text(&hold.name)),
            ("key", hold.key.clone().map_or(Empty, Cell::Whole)),
            ("began", Time(hold.since)),
            ("ends", Time(hold.until)),
        ]
    });
    Table::new("Waits that services have asked for", "None.", rows)
}

pub(super) fn schedules(schedules: &[Schedule]) -> Table {
    let exact = |time: Option<_>| time.map_or(Empty, |at| Cell::text(format::timestamp(at)));
    let rows = schedules.iter().map(|schedule| {
        [
            ("consumer", Cell::text(&schedule.consumer)),
            ("schedule", Cell::text(&schedule.name)),
            ("expression", Cell::text(&schedule.expression)),
            ("last tick", exact(schedule.last_tick)),
            ("skipped from", exact(schedule.first_skipped)),
            ("skipped to", exact(schedule.last_skipped)),
        ]
    });
    Table::new("Schedules", "None.", rows)
}

pub(super) fn processes(status: &Status) -> Table {
    let rows = status.processes.iter().map(|process| {
        let joined = |names: Vec<&str>| Cell::text(names.join(", "));
        let sources = |are_up: bool| {
            let is_running = process.state == ProcessState::Running;
            let sources = process
                .sources
                .iter()
                .filter(|(_, is_up)| **is_up == are_up && is_running);
            joined(sources.map(|(name, _)| name.as_str()).collect())
        };
        let consumers = process.consumers.iter().map(String::as_str);
        let consumers = consumers.chain(process.has_relay.then_some("(relay)"));
        let state = match process.state {
            ProcessState::Running if process.alerts.is_empty() => Cell::state("running", true),
            ProcessState::Running => warning(status, "unhealthy"),
            ProcessState::Stopped => Cell::text("stopped"),
            ProcessState::Silent => warning(status, "silent"),
            other => Cell::debug(other),
        };
        [
            ("process", Cell::text(&process.name)),
            ("state", state),
            ("last report", Time(process.reported_at)),
            ("sources up", sources(true)),
            (
                "sources down",
                if has_source_down(&process.alerts) {
                    sources(false)
                } else {
                    Empty
                },
            ),
            ("consumers", joined(consumers.collect())),
        ]
    });
    Table::new(
        "Processes",
        "No process has reported in the last ten minutes.",
        rows,
    )
}

#[derive(Serialize)]
pub(super) struct TableGrowth<'a> {
    #[serde(flatten)]
    table: &'a TableStats,
    rows_per_day: Option<u64>,
    bytes_per_day: Option<u64>,
    steady_state_bytes: Option<u64>,
}

/// Estimates growth from the age of the oldest row, and the steady state as growth times retention.
pub(super) fn growth(table: &TableStats) -> TableGrowth<'_> {
    let in_time = |amount: u64, time: Option<Duration>| {
        let span = table.oldest.filter(|span| *span >= MIN_SPAN)?;
        Some((amount as f64 * time?.div_duration_f64(span)).round() as u64)
    };
    let day = Some(Duration::from_hours(24));
    TableGrowth {
        table,
        rows_per_day: in_time(table.rows, day),
        bytes_per_day: in_time(table.bytes, day),
        steady_state_bytes: in_time(table.bytes, table.retention),
    }
}

pub(super) fn table_stats(tables: &[TableStats]) -> Table {
    let rows = tables.iter().map(|table| {
        let growth = growth(table);
        [
            ("table", Cell::text(&table.name)),
            ("rows", Number(table.rows)),
            ("size", Bytes(table.bytes)),
            ("rows a day", growth.rows_per_day.map_or(Empty, Number)),
            ("growth a day", growth.bytes_per_day.map_or(Empty, Bytes)),
            ("retention", table.retention.map_or(Empty, Span)),
            (
                "steady state",
                growth.steady_state_bytes.map_or(Empty, Bytes),
            ),
            ("purge lag", table.purge_lag.map_or(Empty, Span)),
        ]
    });
    Table::new("Tables", "", rows)
}

pub(super) fn partitions(partitions: &[Partition]) -> Table {
    let rows = partitions.iter().map(|partition| {
        let state = match partition.is_attached {
            true => Cell::state("attached", true),
            false => Cell::state("detached", false),
        };
        [
            ("consumer", Cell::text(&partition.consumer)),
            ("start", Cell::text(format::timestamp(partition.start))),
            ("end", Cell::text(format::timestamp(partition.end))),
            ("rows", Number(partition.rows)),
            ("size", Bytes(partition.bytes)),
            ("expires", partition.expires_at.map_or(Empty, Time)),
            ("state", state),
            ("table", Cell::text(&partition.name)),
        ]
    });
    Table::new("Partitions", "No partitions.", rows)
}

pub(super) fn audit_log(entries: &[AuditEntry]) -> Table {
    let rows = entries.iter().map(|entry| {
        let result = entry.result.as_deref().unwrap_or("running or interrupted");
        [
            ("when", Time(entry.started_at)),
            ("who", Cell::text(&entry.by)),
            ("action", Cell::Whole(entry.action.clone())),
            ("result", Cell::Whole(result.to_owned())),
        ]
    });
    Table::new("Audit log", "No changes.", rows)
}

pub(super) fn dead_letters(entries: &[DeadLetterEntry]) -> Table {
    let rows = entries.iter().map(|entry| {
        [
            ("id", Id(entry.id.into())),
            ("failed", Time(entry.last_failed_at)),
            ("consumer", entry.consumer.as_ref().into()),
            ("tenant", entry.tenant.as_ref().into()),
            ("message id", entry.message_id.as_ref().into()),
            ("reason", Cell::text(entry.reason.as_str())),
            ("failure", Cell::text(&entry.failure)),
        ]
    });
    Table::new("Dead letters", "No dead letters.", rows).without_empty("tenant")
}

pub(super) fn causes(causes: &[DeadLetterCause]) -> Table {
    let rows = causes.iter().map(|cause| {
        [
            ("cause", Cell::text(&cause.id)),
            ("count", Number(cause.count)),
            ("first failed", Time(cause.first_failed_at)),
            ("last failed", Time(cause.last_failed_at)),
            ("consumer", cause.consumer.as_ref().into()),
            ("reason", Cell::text(cause.reason.as_str())),
            ("failure", Cell::Whole(cause.pattern.clone())),
        ]
    });
    Table::new("Dead letters by cause", "No dead letters.", rows)
}

pub(super) fn dead_letter(entry: &DeadLetterEntry, is_processed: Option<bool>) -> Table {
    let state = match (entry.is_open(), is_processed) {
        (true, _) if entry.rerun.is_some() => {
            Cell::state("open (a rerun of a processed message)", false)
        }
        (true, _) if entry.replays > 0 => Cell::state("open (failed again after a replay)", false),
        (true, _) => Cell::state("open", false),
        (false, _) if entry.is_erased => Cell::text("replayed and erased"),
        (false, _) if entry.rerun.is_some() => Cell::text("replayed as a rerun"),
        (false, Some(true)) => Cell::state("replayed and processed", true),
        (false, Some(false)) => Cell::text("replayed (not finished, or its claim has expired)"),
        (false, None) if entry.message_id.is_none() => {
            Cell::text("replayed (a failure creates a new dead letter)")
        }
        (false, None) => Cell::text("replayed"),
    };
    let row = [
        ("id", Id(entry.id.into())),
        ("state", state),
        ("reason", Cell::text(entry.reason.as_str())),
        ("consumer", entry.consumer.as_ref().into()),
        ("source", Cell::text(&entry.source)),
        ("tenant", entry.tenant.as_ref().into()),
        ("message id", entry.message_id.as_ref().into()),
        ("type", entry.message_type.as_ref().into()),
        ("handler", entry.handler.as_ref().into()),
        ("attempts", Number(entry.attempts.into())),
        ("created", entry.created_at.map_or(Empty, Time)),
        ("first failed", Time(entry.first_failed_at)),
        ("last failed", Time(entry.last_failed_at)),
        ("replayed", entry.replayed_at.map_or(Empty, Time)),
        ("replayed by", entry.replayed_by.as_ref().into()),
        ("size", Bytes(entry.payload_bytes)),
    ];
    Table::new("Dead letter", "", [row]).without_empty("tenant")
}

/// Returns the paragraphs that say how to resolve a dead letter. If it has cases, those follow.
pub(super) fn advice(entry: &DeadLetterEntry, check: &ReplayCheck) -> Vec<String> {
    if !entry.is_open() {
        return Vec::new();
    }
    if !check.cases.is_empty() {
        let id = format::line(entry.message_id.as_deref().unwrap_or_default());
        return vec![format!(
            "Another message has the id \"{id}\". This message is kept. Which of these is true?"
        )];
    }
    let obstacle = check.obstacle.as_ref();
    let obstacle = obstacle.map(|why| format!("Replay: {}.", format::line(why)));
    Vec::from_iter(remedy(entry).map(str::to_owned).into_iter().chain(obstacle))
}

/// Says what to fix before a replay, if the reason calls for a fix.
fn remedy(entry: &DeadLetterEntry) -> Option<&'static str> {
    use DeadLetterReason as R;
    Some(match entry.reason {
        R::InvalidId => {
            "If the message has an id in another place, pass that to `SourceConfig::id` and replay it. Otherwise, \
             resend the message with an id and discard this dead letter."
        }
        R::UnknownType if entry.message_type.is_none() => {
            "If the message has a type in another place, pass that to `SourceConfig::message_type` and replay it. \
             Otherwise, resend the message with a type and discard this dead letter."
        }
        R::UnknownType => "Deploy a handler for this message type, then replay the message.",
        R::Undecodable if entry.consumer.is_none() => {
            "If the payload is damaged, resend the message and discard this dead letter. If it is not meant to be \
             JSON, list the place of its type first in the source's `message_type`, then replay it."
        }
        R::Blocked | R::Collision | R::HandlerCommitted | R::EscapedWrites | R::Late => {
            return None;
        }
        R::InvalidTenant => {
            "Correct the builder's `tenant` and replay, or have the producer resend it with a tenant and discard this."
        }
        R::InvalidCreatedAt => {
            "Fix the handler's `created_at` option and replay the message, or resend it with a valid time and discard \
             this dead letter."
        }
        R::NoOrderingKey => "Fix the cause. A replay runs outside any order, so it needs force.",
        R::Canceled => "Replay the message to run it now, or discard it.",
        _ => "Fix the cause, then replay the message. If it fails again, this dead letter reopens.",
    })
}

#[derive(Serialize)]
pub(super) struct Header<'a> {
    name: &'a str,
    value: String,
}

pub(super) fn header_list(envelope: &Envelope) -> Vec<Header<'_>> {
    let properties = [
        ("(content type)", &envelope.content_type),
        ("(correlation id)", &envelope.correlation_id),
        ("(key)", &envelope.key),
    ];
    let properties = properties
        .into_iter()
        .filter_map(|(name, value)| Some((name, value.clone()?)));
    let headers = envelope.headers.entries().map(|(name, value)| {
        let bytes = value.unwrap_or_default();
        match str::from_utf8(bytes) {
            Ok(text) => (name, text.to_owned()),
            Err(_) => (name, bytes.escape_ascii().to_string()),
        }
    });
    let all = properties.chain(headers);
    all.map(|(name, value)| Header { name, value }).collect()
}

pub(super) fn headers(envelope: &Envelope) -> Table {
    let rows = header_list(envelope)
        .into_iter()
        .map(|Header { name, value }| {
            let shown = if is_credential(name) {
                "(hidden)"
            } else {
                &value
            };
            [("name", Cell::text(name)), ("value", Cell::text(shown))]
        });
    Table::new("Headers", "No headers.", rows)
}

/// Returns `true` if the name of a header suggests a secret. Pages and terminals are shared, but JSON has every value.
fn is_credential(name: &str) -> bool {
    const PARTS: [&str; 8] = [
        "authorization",
        "authentication",
        "cookie",
        "token",
        "secret",
        "password",
        "credential",
        "apikey",
    ];
    let name = name.to_ascii_lowercase();
    let words = Vec::from_iter(name.split(|c: char| !c.is_ascii_alphanumeric()));
    let joined = words.concat();
    words.iter().any(|word| matches!(*word, "auth" | "jwt"))
        || PARTS.iter().any(|part| joined.contains(part))
}

pub(super) fn waiting(entries: &[WaitingEntry]) -> Table {
    let rows = entries.iter().map(|entry| {
        [
            ("id", Id(entry.id.into())),
            ("state", waiting_state(entry)),
            ("consumer", Cell::text(&entry.consumer)),
            ("tenant", entry.tenant.as_ref().into()),
            ("message id", entry.message_id.as_ref().into()),
            ("ordering key", entry.ordering_key.as_ref().into()),
            ("attempts", Number(entry.attempts.into())),
            ("due", Time(entry.next_attempt_at)),
            ("failure", entry.failure.as_ref().into()),
        ]
    });
    Table::new("Waiting messages", "No waiting messages found.", rows).without_empty("tenant")
}

pub(super) fn waiting_message(message: &WaitingDetails) -> Table {
    let entry = &message.entry;
    let steps = (!message.steps.is_empty()).then(|| message.steps.join(", "));
    let row = [
        ("id", Id(entry.id.into())),
        ("state", waiting_state(entry)),
        ("consumer", Cell::text(&entry.consumer)),
        ("source", Cell::text(&message.source)),
        ("tenant", entry.tenant.as_ref().into()),
        ("message id", entry.message_id.as_ref().into()),
        ("type", message.message_type.as_ref().into()),
        ("ordering key", entry.ordering_key.as_ref().into()),
        ("attempts", Number(entry.attempts.into())),
        ("steps begun", steps.as_ref().into()),
        ("due", Time(entry.next_attempt_at)),
    ];
    let table = Table::new("Waiting message", "", [row]);
    table.without_empty("tenant").without_empty("steps begun")
}

fn waiting_state(entry: &WaitingEntry) -> Cell {
    Cell::text(entry.state.as_str())
}

pub(super) const fn why_waiting(entry: &WaitingEntry) -> &'static str {
    match entry.state {
        WaitingState::Due if entry.failure.is_some() => {
            "This message was tried before, and is due again. It waits while its consumer is busy, paused or not \
             running, or has an open circuit breaker."
        }
        WaitingState::Due => {
            "No process has taken this message yet. Check that its consumer is running, is not paused, has no open \
             circuit breaker, and has a handler for its source and type."
        }
        WaitingState::Delayed => "This message is waiting for its next attempt.",
        WaitingState::Scheduled => "This message is waiting for its `not_before` time.",
        WaitingState::Queued => "This message runs after the earlier messages of its ordering key.",
        WaitingState::Blocked => {
            "An earlier message of its ordering key has failed. Resolve that one first; `inbox blocked list` shows it."
        }
        _ => "This message is waiting.",
    }
}

pub(super) fn blocked(keys: &[BlockedKey]) -> Table {
    let rows = keys.iter().map(|key| {
        let letter = key.dead_letter.as_ref();
        [
            ("head", Id(key.head.into())),
            (
                "state",
                Cell::state(if key.is_retrying { "retrying" } else { "dead" }, false),
            ),
            ("consumer", Cell::text(&key.consumer)),
            ("tenant", key.tenant.as_ref().into()),
            ("ordering key", Cell::text(&key.ordering_key)),
            ("message id", Cell::text(&key.message_id)),
            ("blocked", Number(key.blocked_messages)),
            (
                "dead letter",
                letter.map_or(Empty, |letter| Id(letter.id.into())),
            ),
            ("failure", key.failure.as_ref().into()),
        ]
    });
    Table::new("Blocked ordering keys", "No keys are blocked.", rows).without_empty("tenant")
}

pub(super) fn processed(entries: &[ProcessedEntry]) -> Table {
    let rows = entries.iter().map(|entry| {
        [
            ("received", Time(entry.received_at)),
            ("consumer", Cell::text(&entry.consumer)),
            ("tenant", entry.tenant.as_ref().into()),
            ("message id", Cell::text(&entry.message_id)),
            ("type", entry.message_type.as_ref().into()),
        ]
    });
    Table::new("Processed messages", "No messages found.", rows).without_empty("tenant")
}

pub(super) fn outbox(entries: &[Unsent]) -> Table {
    let rows = entries.iter().map(|Unsent { state, entry }| {
        [
            ("id", Id(entry.id.into())),
            ("state", outbox_state(state)),
            ("written", Time(entry.created_at)),
            ("due", entry.next_attempt_at.map_or(Empty, Time)),
            ("destination", destination(entry)),
            ("tenant", entry.tenant.as_ref().into()),
            ("message id", Cell::text(&entry.message_id)),
            ("blocked key", entry.blocked_key.as_ref().into()),
            ("attempts", Number(entry.attempts.into())),
            ("failure", entry.failure.as_ref().into()),
        ]
    });
    let table = Table::new("Outbox", "No unsent messages found.", rows);
    table.without_empty("tenant").without_empty("due")
}

pub(super) fn outbox_message(Unsent { state, entry }: &Unsent, envelope: &Envelope) -> Table {
    let due = entry.next_attempt_at.map(format::timestamp);
    let row = [
        ("id", Id(entry.id.into())),
        ("state", outbox_state(state)),
        ("destination", destination(entry)),
        ("tenant", entry.tenant.as_ref().into()),
        ("message id", Cell::text(&entry.message_id)),
        ("type", envelope.message_type.as_ref().into()),
        ("blocked key", entry.blocked_key.as_ref().into()),
        ("attempts", Number(entry.attempts.into())),
        ("written", Time(entry.created_at)),
        ("due", due.as_ref().into()),
    ];
    Table::new("Outbox message", "", [row]).without_empty("tenant")
}

fn outbox_state(name: &str) -> Cell {
    match name {
        "dead" => Cell::state(name, false),
        _ => Cell::text(name),
    }
}

fn destination(entry: &OutboxEntry) -> Cell {
    let kind = if entry.is_local { " (local)" } else { "" };
    Cell::text(format!("{}{kind}", entry.destination))
}
