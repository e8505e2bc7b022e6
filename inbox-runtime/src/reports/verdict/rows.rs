//! The alerts for rows that have no age: dead letters, the keys that they block, holds, the outbox and expired rows.

use std::time::Duration;

use super::facts::{Facts, about};
use crate::db::{MAX_DELIBERATE_WAIT, OutboxSize, RowCounts, Tally};
use crate::observe::{Alert, AlertDetail, AlertKind, Subject, outbox_problems};
use crate::reports::documents::{ProcessReport, elapsed};
use crate::wording::{count_of, format_duration, quoted, shell_word, span};

/// How long a row may be expired without an alert, unless the purge runs rarely.
const MAX_PURGE_LAG: Duration = Duration::from_hours(1);

/// How long a hold of a rate limit may be without an alert.
const MAX_QUIET_HOLD: Duration = Duration::from_mins(5);

pub(super) fn dead_letters(counts: &RowCounts) -> Vec<Alert> {
    let mut alerts = Vec::new();
    for found in &counts.dead_letters {
        let name = found.consumer.as_deref().unwrap_or_default();
        let count = at_least(found, counts.unfinished.dead_letters, "open dead letter");
        let (symptom, filter) = match name {
            "" => (format!("{count} reached no consumer"), String::new()),
            _ => (
                format!("the consumer `{name}` has {count} to replay or discard"),
                format!(" --consumer {name}"),
            ),
        };
        let detail =
            AlertDetail::new(symptom).remedy(format!("run `inbox dead-letters causes{filter}`"));
        alerts.push(about(
            name,
            AlertKind::DeadLetters,
            Some(found.since),
            detail,
        ));
    }
    for heads in &counts.dead_heads {
        let name = heads.consumer.as_deref().unwrap_or_default();
        let keys = at_least(heads, counts.unfinished.blocked_keys, "ordering key");
        let detail = AlertDetail::new(format!(
            "the consumer `{name}` has {keys} blocked by dead letters"
        ));
        alerts.push(about(
            name,
            AlertKind::BlockedKeys,
            Some(heads.since),
            detail,
        ));
    }
    alerts
}

fn at_least(found: &Tally, total: u64, noun: &str) -> String {
    match total {
        OutboxSize::MAX_COUNT => format!("at least {}", count_of(found.count, noun)),
        _ => count_of(found.count, noun),
    }
}

pub(super) fn blocking(counts: &RowCounts) -> impl Iterator<Item = Alert> {
    counts.oldest.iter().filter_map(|(name, oldest)| {
        let ((id, since), limit) = (oldest.blocking?, format_duration(MAX_DELIBERATE_WAIT));
        let symptom =
            format!("a message of `{name}` will hold up its ordering key for more than {limit}");
        let detail = AlertDetail::new(symptom).remedy(format!("run `inbox waiting show {id}`"));
        Some(about(name, AlertKind::MessageBlocking, Some(since), detail))
    })
}

/// Describes the hold that ends last, among the long ones.
pub(super) fn throttled(facts: &Facts<'_>) -> Option<Alert> {
    let holds = facts.counts.holds.iter();
    let mut long =
        holds.filter(|it| it.until > facts.now && elapsed(it.since, it.until) > MAX_QUIET_HOLD);
    let (hold, others) = (long.next()?, long.count() as u64);
    let (mut symptom, mut command) = (
        format!("the rate limit `{}`", hold.name),
        shell_word(&hold.name),
    );
    if let Some(key) = &hold.key {
        symptom = format!("the key {} of {symptom}", quoted(key));
        command = format!("{command} --key={}", shell_word(key));
    }
    symptom += &format!(
        " makes no calls for another {}",
        span(elapsed(facts.now, hold.until))
    );
    if others > 0 {
        symptom += &format!(
            ", and `inbox status` lists {}",
            count_of(others, "other long hold")
        );
    }
    let detail = AlertDetail::new(symptom)
        .cause("its service has asked for that wait")
        .remedy(format!(
            "if the service takes calls again, run `inbox end-hold {command}`"
        ));
    Some(about("", AlertKind::Throttled, Some(hold.since), detail))
}

pub(super) fn outbox(counts: &RowCounts, running: &[&ProcessReport]) -> Vec<Alert> {
    let size = counts.unfinished.outbox;
    let mut alerts = Vec::new();
    // Without a relay, a resend never fails, so the lag does not show it.
    if size.resending > 0 && !running.iter().any(|report| report.has_relay) {
        let detail = AlertDetail::new("a resend is waiting for a relay with a publisher")
            .remedy("start one, or run `inbox outbox cancel-resend`");
        alerts.push(about("", AlertKind::OutboxBehind, None, detail));
    }
    for (kind, detail) in outbox_problems(size, [None, None]) {
        // The outbox does not record when a message became a dead letter.
        let since = counts.counted_at.checked_sub(size.lag);
        let since = since.filter(|_| kind == AlertKind::OutboxBehind);
        alerts.extend(detail.map(|detail| about("", kind, since, detail)));
    }
    alerts
}

pub(super) fn purge_behind(facts: &Facts<'_>) -> Option<Alert> {
    let measured = facts.tables?;
    // Jitter and restarts stretch the time between two runs.
    let interval = facts
        .reports
        .iter()
        .filter_map(|it| it.report.purge_interval)
        .min();
    let limit = MAX_PURGE_LAG.max(interval.unwrap_or_default().saturating_mul(2));
    let table = measured
        .report
        .tables
        .iter()
        .max_by_key(|table| table.purge_lag)?;
    let lag = table.purge_lag.filter(|lag| *lag > limit)?;
    let symptom = format!("the purge is {} behind in `{}`", span(lag), table.name);
    let mut detail = AlertDetail::new(symptom).remedy("run `inbox purge` to catch up");
    if interval.is_none() {
        detail = detail.cause("no process has reported that it purges");
    }
    let since = measured.written_at.checked_sub(lag);
    Some(Alert::new(
        AlertKind::PurgeBehind,
        Subject::default(),
        since,
        detail,
    ))
}
