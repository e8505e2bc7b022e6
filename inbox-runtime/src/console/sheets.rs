//! Each list, defined once for the command and the page. A column's name is its key in JSON, so it stays.

use std::time::Duration;

use inbox_core::Envelope;

use super::sheet::Cell::{self, Bytes, Count, Empty, Id, Number, Rate, Span, State, Time};
use super::sheet::Sheet;
use crate::admin::operator::{ActReport, Overview, Presence, Survey};
use crate::db::{
    DeadLetterEntry, DeadLetterReason, Filed, OutboxEntry, StoppedAggregate, StoredEntry,
    Unfinished, WaitingEntry,
};

/// Growth is not told from less.
const SHORTEST_SPAN: Duration = Duration::from_mins(10);

pub(super) fn consumer_name(name: &str) -> &str {
    if name.is_empty() {
        "(no handler)"
    } else {
        name
    }
}

pub(super) fn unfinished(found: &Unfinished) -> Sheet {
    let outbox = found.outbox;
    let unsent = outbox.pending + outbox.waiting;
    let unless_none = |count, age| if count == 0 { Empty } else { Span(age) };
    Sheet::new(
        "Unfinished",
        "",
        &[
            "dead letters",
            "waiting",
            "oldest waiting",
            "stopped aggregates",
            "outbox unsent",
            "outbox lag",
            "outbox dead",
        ],
        [[
            Count(found.dead_letters),
            Count(found.waiting),
            unless_none(found.waiting, found.oldest_waiting),
            Count(found.stopped_aggregates),
            Count(unsent),
            unless_none(unsent, outbox.lag),
            Count(outbox.dead),
        ]],
    )
}

pub(super) fn consumers(overview: &Overview) -> Sheet {
    Sheet::new(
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
        overview.consumers.iter().map(|(name, consumer)| {
            let hour = consumer.last_hour();
            [
                Cell::text(consumer_name(name)),
                Number(consumer.running),
                Rate(consumer.per_second),
                Number(hour.processed),
                Number(hour.duplicates),
                Number(hour.failures),
                Number(hour.dead_letters),
            ]
        }),
    )
}

pub(super) fn processes(overview: &Overview) -> Sheet {
    Sheet::new(
        "Processes",
        "None has reported in the last ten minutes.",
        &[
            "process",
            "state",
            "reached the database",
            "sources up",
            "sources down",
            "consumers",
        ],
        overview.processes.iter().map(
            |(
                presence,
                Filed {
                    written_at, report, ..
                },
            )| {
                let joined = |names: Vec<&str>| Cell::text(names.join(", "));
                let sources = |are_up: bool| {
                    let sources = report
                        .sources
                        .iter()
                        .filter(|(_, is_up)| **is_up == are_up && *presence == Presence::Running);
                    joined(sources.map(|(name, _)| name.as_str()).collect())
                };
                let consumers = report
                    .consumers
                    .keys()
                    .map(String::as_str)
                    .filter(|name| !name.is_empty());
                [
                    Cell::text(&report.process),
                    match presence {
                        Presence::Running if report.alerts.is_empty() => State("running", true),
                        Presence::Running => State("unhealthy", false),
                        Presence::Stopped => Cell::text("stopped"),
                        Presence::Silent => State("silent", false),
                    },
                    Time(*written_at),
                    sources(true),
                    sources(false),
                    joined(
                        consumers
                            .chain(report.has_relay.then_some("(relay)"))
                            .collect(),
                    ),
                ]
            },
        ),
    )
}

/// A table holds what has come since its oldest row, which gives its growth; times the retention, where that ends.
pub(super) fn tables(
    Survey {
        tables, retentions, ..
    }: &Survey,
) -> Sheet {
    Sheet::new(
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
            let retention = retentions.for_table(table);
            let in_time = |amount: u64, time: Option<Duration>| {
                let span = table.oldest.filter(|span| *span >= SHORTEST_SPAN)?;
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
                retentions.purge_lag(table).map_or(Empty, Span),
            ]
        }),
    )
}

pub(super) fn acts(acts: &[Filed<ActReport>]) -> Sheet {
    Sheet::new(
        "Changes by operators",
        "None yet.",
        &["when", "who", "what", "result"],
        acts.iter().map(
            |Filed {
                 written_at, report, ..
             }| {
                let result = report
                    .result
                    .as_deref()
                    .unwrap_or("it goes on, or was interrupted");
                [
                    Time(*written_at),
                    Cell::text(&report.by),
                    Cell::text(&report.what),
                    Cell::text(result),
                ]
            },
        ),
    )
}

pub(super) fn dead_letters(entries: &[DeadLetterEntry]) -> Sheet {
    Sheet::new(
        "Dead letters",
        "There are none.",
        &[
            "number",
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

pub(super) fn dead_letter(entry: &DeadLetterEntry, is_processed: Option<bool>) -> Sheet {
    Sheet::new(
        "Dead letter",
        "",
        &[
            "number",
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
                    Cell::text("replayed; if that fails, it gets a new number")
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

/// What helps.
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

pub(super) fn headers(envelope: &Envelope) -> Sheet {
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
    Sheet::new(
        "Headers",
        "It has none.",
        &["name", "value"],
        properties.chain(headers),
    )
}

pub(super) fn waiting(entries: &[WaitingEntry]) -> Sheet {
    Sheet::new(
        "Waiting for their next attempt",
        "There are none.",
        &[
            "number",
            "consumer",
            "message id",
            "aggregate",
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

pub(super) fn stopped(aggregates: &[StoppedAggregate]) -> Sheet {
    Sheet::new(
        "Stopped aggregates",
        "There are none.",
        &[
            "head",
            "consumer",
            "aggregate",
            "message id",
            "behind it",
            "dead letter",
            "failure",
        ],
        aggregates.iter().map(|aggregate| {
            let letter = aggregate.dead_letter.as_ref();
            [
                Id(aggregate.head),
                Cell::text(&aggregate.consumer),
                Cell::text(&aggregate.ordering_key),
                Cell::text(&aggregate.message_id),
                Number(aggregate.waiting),
                letter.map_or(Empty, |letter| Id(letter.id)),
                Cell::optional(letter.map(|letter| &letter.failure)),
            ]
        }),
    )
}

pub(super) fn stored(entries: &[StoredEntry]) -> Sheet {
    Sheet::new(
        "Stored messages that are done",
        "There are none.",
        &["received", "consumer", "message id", "type"],
        entries.iter().map(|entry| {
            [
                Time(entry.received_at),
                Cell::text(&entry.key.consumer),
                Cell::text(&entry.key.message_id),
                Cell::optional(entry.message_type.as_ref()),
            ]
        }),
    )
}

pub(super) fn outbox(entries: &[(&'static str, OutboxEntry)]) -> Sheet {
    Sheet::new(
        "Outbox",
        "Nothing is unsent.",
        &[
            "number",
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
