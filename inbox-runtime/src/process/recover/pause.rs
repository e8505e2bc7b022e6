//! When nothing but refusals comes out, messages are kept in hand instead of becoming dead letters.
//!
//! They fill the prefetch, so their source stops delivering and the broker keeps the rest. One success ends the pause.

use std::time::Duration;

use crate::db::{FailureText, InboxDatabase};
use crate::model::{Context, Job, Registered, Retry, RetryPolicy};
use crate::wait::backoff::PAUSED_IN_THE_DATABASE;

/// `Ok`: this refusal is the message's own affair.
pub(super) fn unless_paused<Db: InboxDatabase>(
    job: &Job<Db>,
    refusal: &FailureText,
) -> Result<(), Retry> {
    // Better a dead letter than dropped by the broker.
    if !is_paused(job, refusal) || job.must_be_acked() {
        return Ok(());
    }
    Err(Retry::Paused)
}

/// Whoever stored a message had a handler for it. A process that has none, as in a rolling update or after a rollback,
/// leaves it in the database for a day.
pub(super) fn unless_for_another_version<Db: InboxDatabase>(
    cx: &Context<Db>,
    job: &Job<Db>,
    refusal: &FailureText,
) -> Result<(), Retry> {
    let readable = job
        .receipt
        .kept_row()
        .filter(|row| row.unreadable.is_none());
    let Some(age) = readable
        .and_then(|row| row.age)
        .filter(|age| *age < RetryPolicy::DAY)
    else {
        return Ok(());
    };
    cx.monitor.report_fault(
        "a stored message is left for the version that stored it",
        refusal.as_str(),
    );
    let delay = (age / 4).clamp(Duration::from_secs(1), Duration::from_secs(50));
    Err(Retry::Infrastructure(Some(delay)))
}

/// The delay of a message that keeps its last attempt. A few come back soon, to find out when the handler works again.
pub(super) fn delay_of_spared<Db: InboxDatabase>(handler: &Registered<Db>) -> Duration {
    if handler.counters.refusals.probe.take_turn() {
        PAUSED_IN_THE_DATABASE.min(handler.retry.max_delay)
    } else {
        handler.retry.max_delay
    }
}

/// Whether the job's handler, or else its source, is paused. Says so once a minute.
pub(super) fn is_paused<Db: InboxDatabase>(job: &Job<Db>, refusal: &FailureText) -> bool {
    let is_paused = job.is_paused();
    if is_paused && job.refusals().report.take_turn() {
        tracing::error!(
            source = job.route.source,
            consumer = job
                .handler
                .as_ref()
                .ok()
                .map(|handler| handler.consumer.as_str()),
            failure = refusal.as_str(),
            "paused: every message is refused, so the rest is left waiting until one succeeds; correct or roll back \
             the last deploy, or raise `pause_after` if these messages should be dead letters"
        );
    }
    is_paused
}
