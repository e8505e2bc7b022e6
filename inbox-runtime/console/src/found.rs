//! The result of a search for a message, as the CLI and the dashboard show it.

use inbox_runtime::admin::{ConsumerRecord, MessageRecord, RecordKind, WaitingState};

use super::format;
use super::table::Cell::{self, Empty, Id, Span, Time};
use super::table::Table;

const NOT_FOUND: &str = "Not found. The message has not arrived, is still in flight, has no id yet, was dropped or \
    forgotten, or is older than the retention. The id of a CloudEvent includes its source, as in `8:/shop-eu:1`.";

pub(super) fn records(title: &'static str, records: &[MessageRecord]) -> Table {
    let rows = records.iter().map(|record| {
        [
            ("tenant", record.tenant.as_ref().into()),
            ("message id", record.message_id.as_ref().into()),
            ("consumer", record.consumer.as_ref().into()),
            ("state", state(record.kind)),
            ("time", Time(record.time)),
            ("id", record.id.map_or(Empty, Id)),
            ("type", record.message_type.as_ref().into()),
            ("correlation id", record.correlation_id.as_ref().into()),
            ("detail", detail(record)),
            ("published id", record.published_id.as_ref().into()),
            (
                "content",
                Cell::text(if record.is_erased { "erased" } else { "" }),
            ),
            ("failure", record.failure.as_ref().into()),
        ]
    });
    Table::new(title, NOT_FOUND, rows).without_empty_columns()
}

/// Returns a warning if the search may have stopped at its limit.
pub(super) fn truncation(records: &[MessageRecord], limit: u32) -> Option<String> {
    (records.len() >= limit as usize)
        .then(|| format!("Showing at most {limit} rows from each table."))
}

/// Returns the paragraphs that report an erasure that has left something.
pub(super) fn leftovers(erased: u64, left: &[String]) -> Vec<String> {
    let places = left.iter().map(|it| format::sentence(it) + ".");
    let summary = format!("{erased} erased, but some data may be left.");
    Vec::from_iter([summary].into_iter().chain(places))
}

pub(super) fn retention(consumers: &[ConsumerRecord]) -> Table {
    let rows = consumers.iter().map(|consumer| {
        [
            ("consumer", Cell::text(&consumer.name)),
            (
                "claims kept for",
                consumer.processed_retention.map_or(Empty, Span),
            ),
            ("purged up to", consumer.watermark.map_or(Empty, Time)),
        ]
    });
    Table::new("Retention", "No consumer has started yet.", rows)
}

fn state(kind: RecordKind) -> Cell {
    match kind {
        RecordKind::Processed => Cell::state("processed", true),
        RecordKind::Retained => Cell::text("retained"),
        RecordKind::Waiting(_) => Cell::text("waiting"),
        RecordKind::Running => Cell::text("running"),
        RecordKind::Attempted => Cell::text("attempted"),
        RecordKind::DeadLettered => Cell::state("dead-lettered", false),
        RecordKind::Blocking => Cell::state("blocking", false),
        RecordKind::Replayed => Cell::text("replayed"),
        RecordKind::Discarded => Cell::text("discarded"),
        RecordKind::StepStarted => Cell::text("step started"),
        RecordKind::StepCompleted => Cell::text("step completed"),
        RecordKind::Unsent => Cell::text("published, unsent"),
        RecordKind::Sent => Cell::text("published"),
        other => Cell::debug(other),
    }
}

fn detail(record: &MessageRecord) -> Cell {
    let head = record.detail.as_deref().map(|id| format!("`{id}`, "));
    let head = head.unwrap_or_default();
    Cell::text(match record.kind {
        RecordKind::Waiting(WaitingState::Due) => "its consumer is busy, paused or not running",
        RecordKind::Waiting(WaitingState::Delayed) => "delayed until its next attempt",
        RecordKind::Waiting(WaitingState::Scheduled) => "scheduled with `not_before`",
        RecordKind::Waiting(WaitingState::Queued) => {
            return Cell::text(format!("behind {head}a message with its ordering key"));
        }
        RecordKind::Waiting(WaitingState::Blocked) => {
            return Cell::text(format!(
                "blocked by {head}a failed message with its ordering key"
            ));
        }
        RecordKind::Blocking => "its ordering key is blocked",
        _ => record.detail.as_deref().unwrap_or_default(),
    })
}
