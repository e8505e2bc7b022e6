//! Counts an attempt, and dead-letters the message if that was its last.

use std::time::{Duration, Instant};

use super::dead_letter;
use crate::db::{DeadLetterReason, FailureText, InboxDatabase};
use crate::log_limit::log_limited;
use crate::process::attempts::FailedAttempt;
use crate::process::connection::Connection;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::order::Order;
use crate::process::outcome::{Cause, Outcome, Retry};
use crate::process::report::{guarded, statement};

const COUNTING: &str = "counting the failure";

pub(super) async fn count<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<'_>,
    failure: &FailureText,
    retry_after: Option<Duration>,
    is_permanent: bool,
) -> Outcome {
    let (key, message) = (member.key(handler), &mut member.message);
    let mut session = conn.open_transaction().await?;
    if let Some(row) = message.stored_row() {
        let mut rows = session.messages();
        let has_left = matches!(message.progress.order, Order::Left);
        match row.kind.ordering_key().filter(|_| has_left) {
            Some(key) => guarded(rows.leave_key(&row.consumer, row.lease, key)).await?,
            None => guarded(rows.lock_leased(row.lease)).await?,
        }
    }
    let recording = session.record_failure(key, failure, message.progress.has_open_start);
    let attempts = statement(COUNTING, recording).await?;
    let since_first = statement(COUNTING, session.attempts().failing_for(key)).await?;
    conn.commit(session).await?;
    message.progress.failing_since = Instant::now().checked_sub(since_first);
    message.progress.has_counts = true;
    message.progress.has_open_start = false;

    handler.counters.count_failure(attempts, retry_after);
    log_limited!(
        warn,
        (handler.spec.name, failure.pattern()),
        consumer = %handler.consumer,
        message_id = member.id.as_str(),
        tenant = member.id.tenant(),
        handler = handler.spec.name,
        attempt = attempts,
        max_attempts = handler.spec.max_attempts,
        failure = failure.masked(),
        "the handler failed"
    );
    // Between two calls of `process`, a message has no age, so no alert may cover it.
    if since_first >= conn.cx.settings.behind_threshold && retry_after.is_none() {
        log_limited!(
            error,
            handler.spec.name,
            consumer = %handler.consumer,
            message_id = member.id.as_str(),
            tenant = member.id.tenant(),
            minutes = since_first.as_secs() / 60,
            failure = failure.masked(),
            "a message has been failing for minutes; others may be failing too"
        );
    }

    let backoff = handler.retry.after_failure(attempts);
    let delay = backoff.max(retry_after.unwrap_or_default());
    let failed = FailedAttempt {
        attempts,
        since_first,
        delay,
        is_retryable: !is_permanent,
    };
    if handler.attempts.are_exhausted(failed) {
        let reason = DeadLetterReason::AttemptsExhausted;
        return dead_letter::failed(conn, handler, member, reason, failure).await;
    }
    let cause = Cause::Failed {
        attempts,
        chose_delay: retry_after.is_some(),
    };
    Err(Retry::new(cause).after(delay))
}
