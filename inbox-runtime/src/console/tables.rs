//! The tables that the CLI and the dashboard share. Column names are also JSON keys, so they must stay stable.

use std::time::Duration;

use inbox_core::Envelope;

use super::table::Cell::{self, Bytes, Count, Empty, Id, Number, Rate, Span, State, Time};
use super::table::Table;
use crate::admin::{
    AuditEntry, BlockedKey, DeadLetterEntry, DeadLetterReason, OutboxEntry, OutboxState,
    ProcessState, Status, StoredEntry, TableStats, Unfinished, WaitingEntry,
};

/// The minimum age of a table's oldest row for a growth estimate.
const MIN_SPAN: Duration = Duration::from_mins(10);

pub(super) fn consumer_name(name: &str) -> &str {
    if name.is_empty() {
        "(no handler)"
    } else {
        name
    }
}

pub(super) fn unfinished(found: &Unfinished) -> Table {
    let outbox = found.outbox;
    let unsent = outbox.pending + outbox.waiting;
    let unless_none = |count, age| if count == 0 { Empty } else { Span(age) };
    Table::new(
        "Unfinished",
        "",
        &[
            "dead letters",
            "waiting",
            "oldest waiting",
            "blocked keys",
            "outbox unsent",
            "outbox lag",
            "outbox dead",
        ],
        [[
            Count(found.dead_letters),
            Count(found.waiting),
            unless_none(found.waiting, found.oldest_waiting),
            Count(found.blocked_keys),
            Count(unsent),
            unless_none(unsent, outbox.lag),
            Count(outbox.dead),
        ]],
    )
}

pub(super) fn consumers(status: &Status) -> Table {
    Table::new(
        "Consumers, in the last hour",
        "No inbox has reported in the last hour.",
        &[
            "consumer",
            "processes",
            "per second",
            "processed",
            "duplicates",
            "failures",
            "dead letters",
        ],
        status.consumers.iter().map(|(name, consumer)| {
            let hour = consumer.last_hour();
            [
                Cell::text(consumer_name(name)),
                Number(consumer.processes),
                Rate(consumer.per_second),
                Number(hour.processed),
                Number(hour.duplicates),
                Number(hour.failures),
                Number(hour.dead_letters),
            ]
        }),
    )
}

#[cfg(feature = "cli")]
pub(super) fn consumer_records(records: &[crate::admin::ConsumerRecord]) -> Table {
    Table::new(
        "Consumers",
        "No inbox has started on these tables.",
        &[
            "consumer",
            "processed retention",
            "stored retention",
            "paused at",
            "paused by",
        ],
        records.iter().map(|record| {
            [
                Cell::text(&record.name),
                record.processed_retention.map_or(Empty, Span),
                record.stored_retention.map_or(Empty, Span),
                record.paused_at.map_or(Empty, Time),
                Cell::optional(record.paused_by.as_ref()),
            ]
        }),
    )
}

pub(super) fn unused_subscriptions(status: &Status) -> Table {
    let or_any = |name: &Option<String>| Cell::text(name.as_deref().unwrap_or("*"));
    Table::new(
        "Subscriptions without messages since the running processes started",
        "None.",
        &["consumer", "source", "type"],
        status.unused_subscriptions.iter().map(|unused| {
            [
                Cell::text(&unused.consumer),
                or_any(&unused.source),
                or_any(&unused.message_type),
            ]
        }),
    )
}

pub(super) fn processes(status: &Status) -> Table {
    Table::new(
        "Processes",
        "None has reported in the last ten minutes.",
        &[
            "process",
            "state",
            "last report",
            "sources up",
            "sources down",
            "consumers",
        ],
        status.processes.iter().map(|process| {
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
            [
                Cell::text(&process.name),
                match process.state {
                    ProcessState::Running if process.alerts.is_empty() => State("running", true),
                    ProcessState::Running => State("unhealthy", false),
                    ProcessState::Stopped => Cell::text("stopped"),
                    ProcessState::Silent => State("silent", false),
                },
                Time(process.reported_at),
                sources(true),
                sources(false),
                joined(
                    consumers
                        .chain(process.has_relay.then_some("(relay)"))
                        .collect(),
                ),
            ]
        }),
    )
}

/// Estimates growth from the age of the oldest row, and the steady state as growth times retention.
pub(super) fn table_stats(tables: &[TableStats]) -> Table {
    Table::new(
        "Tables",
        "",
        &[
            "table",
            "rows",
            "size",
            "rows a day",
            "growth a day",
            "retention",
            "steady state",
            "purge lag",
        ],
        tables.iter().map(|table| {
            let retention = table.retention;
            let in_time = |amount: u64, time: Option<Duration>| {
                let span = table.oldest.filter(|span| *span >= MIN_SPAN)?;
                Some((amount as f64 * time?.div_duration_f64(span)).round() as u64)
            };
            let day = Some(Duration::from_hours(24));
            [
                Cell::text(&table.name),
                Number(table.rows),
                Bytes(table.bytes),
                in_time(table.rows, day).map_or(Empty, Number),
                in_time(table.bytes, day).map_or(Empty, Bytes),
                retention.map_or(Empty, Span),
                in_time(table.bytes, retention).map_or(Empty, Bytes),
                table.purge_lag.map_or(Empty, Span),
            ]
        }),
    )
}

pub(super) fn audit_log(entries: &[AuditEntry]) -> Table {
    Table::new(
        "Audit log",
        "No changes yet.",
        &["when", "who", "action", "result"],
        entries.iter().map(|entry| {
            [
                Time(entry.started_at),
                Cell::text(&entry.by),
                Cell::text(&entry.action),
                Cell::text(entry.result.as_deref().unwrap_or("running or interrupted")),
            ]
        }),
    )
}

pub(super) fn dead_letters(entries: &[DeadLetterEntry]) -> Table {
    Table::new(
        "Dead letters",
        "There are none.",
        &[
            "id",
            "failed",
            "consumer",
            "message id",
            "reason",
            "failure",
        ],
        entries.iter().map(|entry| {
            [
                Id(entry.id),
                Time(entry.last_failed_at),
                Cell::optional(entry.consumer.as_ref()),
                Cell::optional(entry.message_id.as_ref()),
                Cell::text(&entry.reason),
                Cell::text(&entry.failure),
            ]
        }),
    )
}

pub(super) fn dead_letter(entry: &DeadLetterEntry, is_processed: Option<bool>) -> Table {
    Table::new(
        "Dead letter",
        "",
        &[
            "id",
            "state",
            "reason",
            "consumer",
            "source",
            "message id",
            "type",
            "handler",
            "attempts",
            "first failed",
            "last failed",
            "replayed",
            "replayed by",
            "size",
        ],
        [[
            Id(entry.id),
            match (entry.is_open(), is_processed) {
                (true, _) if entry.replays > 0 => {
                    State("open: it failed again after its replay", false)
                }
                (true, _) => State("open", false),
                (false, Some(true)) => State("replayed and processed", true),
                (false, Some(false)) => Cell::text("replayed, and waits for its handler"),
                (false, None) if entry.message_id.is_none() => {
                    Cell::text("replayed; if that fails, it gets a new id")
                }
                (false, None) => Cell::text("replayed"),
            },
            Cell::text(&entry.reason),
            Cell::optional(entry.consumer.as_ref()),
            Cell::text(&entry.source),
            Cell::optional(entry.message_id.as_ref()),
            Cell::optional(entry.message_type.as_ref()),
            Cell::optional(entry.handler.as_ref()),
            Number(entry.attempts.into()),
            Time(entry.first_failed_at),
            Time(entry.last_failed_at),
            entry.replayed_at.map_or(Empty, Time),
            Cell::optional(entry.replayed_by.as_ref()),
            Bytes(entry.payload_bytes),
        ]],
    )
}

/// Returns advice on how to resolve a dead letter.
pub(super) fn remedy(entry: &DeadLetterEntry) -> &'static str {
    use DeadLetterReason as R;
    match entry.reason.parse() {
        Ok(R::InvalidId) => {
            "If it has an id elsewhere, correct the handler's `id`, then replay it. Else have it sent again with one, and discard this."
        }
        Ok(R::UnknownType) if entry.message_type.is_none() => {
            "Its producer has set no type where the source reads it: the guide's chapter on producers has the place for each \
             broker. Have it sent again with one, then discard this."
        }
        Ok(R::UnknownType) => "Deploy a handler that takes its type, then replay it.",
        Ok(R::Blocked) => {
            "Another dead letter has its id. Discard the wrong one of the two, and replay the other."
        }
        Ok(R::HandlerCommitted) => {
            "Its effect may be half done. Look at the data, then replay it by force or discard it."
        }
        Ok(R::Collision) => {
            "Another message was processed under its id. Repair the producer, then replay it by force or discard it."
        }
        _ => "Repair the cause, then replay it. If it fails again, it comes back here.",
    }
}

pub(super) fn headers(envelope: &Envelope) -> Table {
    let properties = [
        ("(content type)", &envelope.content_type),
        ("(correlation id)", &envelope.correlation_id),
        ("(key)", &envelope.key),
    ];
    let properties = properties
        .into_iter()
        .filter_map(|(name, value)| Some([Cell::text(name), Cell::text(value.as_ref()?)]));
    let headers = envelope.headers.entries().map(|(name, value)| {
        let value = value.unwrap_or_default();
        [
            Cell::text(name),
            Cell::text(
                str::from_utf8(value)
                    .map_or_else(|_| value.escape_ascii().to_string(), str::to_owned),
            ),
        ]
    });
    Table::new(
        "Headers",
        "It has none.",
        &["name", "value"],
        properties.chain(headers),
    )
}

pub(super) fn waiting(entries: &[WaitingEntry]) -> Table {
    Table::new(
        "Waiting for their next attempt",
        "There are none.",
        &[
            "id",
            "consumer",
            "message id",
            "ordering key",
            "attempts",
            "due",
            "failure",
        ],
        entries.iter().map(|entry| {
            [
                Id(entry.id),
                Cell::text(&entry.consumer),
                Cell::text(&entry.message_id),
                Cell::optional(entry.ordering_key.as_ref()),
                Number(entry.attempts.into()),
                Time(entry.next_attempt_at),
                Cell::optional(entry.failure.as_ref()),
            ]
        }),
    )
}

pub(super) fn blocked(keys: &[BlockedKey]) -> Table {
    Table::new(
        "Blocked ordering keys",
        "There are none.",
        &[
            "head",
            "consumer",
            "ordering key",
            "message id",
            "waiting",
            "dead letter",
            "failure",
        ],
        keys.iter().map(|key| {
            let letter = key.dead_letter.as_ref();
            [
                Id(key.head),
                Cell::text(&key.consumer),
                Cell::text(&key.ordering_key),
                Cell::text(&key.message_id),
                Number(key.waiting),
                letter.map_or(Empty, |letter| Id(letter.id)),
                Cell::optional(letter.map(|letter| &letter.failure)),
            ]
        }),
    )
}

pub(super) fn stored(entries: &[StoredEntry]) -> Table {
    Table::new(
        "Processed stored messages",
        "There are none.",
        &["received", "consumer", "message id", "type"],
        entries.iter().map(|entry| {
            [
                Time(entry.received_at),
                Cell::text(&entry.consumer),
                Cell::text(&entry.message_id),
                Cell::optional(entry.message_type.as_ref()),
            ]
        }),
    )
}

/// The states of unsent messages with their names, the most urgent first.
pub(super) const OUTBOX_STATES: [(&str, OutboxState); 4] = [
    ("dead", OutboxState::Dead),
    ("waiting", OutboxState::Waiting),
    ("pending", OutboxState::Pending),
    ("delayed", OutboxState::Delayed),
];

pub(super) fn outbox(entries: &[(&'static str, OutboxEntry)]) -> Table {
    Table::new(
        "Outbox",
        "Nothing is unsent.",
        &[
            "id",
            "state",
            "written",
            "destination",
            "holds key",
            "attempts",
            "failure",
        ],
        entries.iter().map(|(state, entry)| {
            [
                Id(entry.id),
                if *state == "dead" {
                    State(state, false)
                } else {
                    Cell::text(*state)
                },
                Time(entry.created_at),
                Cell::text(&entry.destination),
                Cell::optional(entry.held_key.as_ref()),
                Number(entry.attempts.into()),
                Cell::optional(entry.failure.as_ref()),
            ]
        }),
    )
}
