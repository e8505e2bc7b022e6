//! A failure that is the message's own: it is counted, and the message waits or has had enough.

use std::time::{Duration, Instant};

use inbox_core::__private::ErrorClass;
use inbox_core::{HandlerError, Peer};

use super::park::{park, wait};
use super::{dead_letter, pause};
use crate::db::{DeadLetterReason, InboxDatabase};
use crate::model::{Outcome, Registered, Retry, Spent};
use crate::observe::{Event, TOO_LONG};
use crate::process::worker::{Failure, FailureKind, Member, Worker, guarded, statement};

const COUNTING: &str = "counting the failure";

enum Next {
    GiveUp,
    Wait { delay: Duration },
}

pub(super) async fn spend<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    failure: &Failure,
) -> Outcome {
    let Next::Wait { delay } = count(worker, handler, member, failure).await? else {
        let reason = DeadLetterReason::AttemptsExhausted;
        return dead_letter::give_up(worker, handler, member, reason, &failure.text).await;
    };
    // A later try that the handler asked for is no error of which a sender should hear.
    let spares_sender =
        member.job.peer() == Peer::Sender && matches!(failure.kind, FailureKind::Handler(Some(_)));
    if spares_sender {
        return park(worker, handler, member, delay).await;
    }
    wait(worker, handler, member, delay, Retry::Failed(delay)).await
}

/// Counts in a transaction of its own.
async fn count<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    failure: &Failure,
) -> Result<Next, Retry> {
    let asked = match failure.kind {
        FailureKind::Handler(asked) => asked.map(|asked| asked.min(HandlerError::LONGEST_DELAY)),
        _ => None,
    };
    let is_final =
        matches!(failure.kind, FailureKind::Bug) || failure.cause == Some(ErrorClass::Statement);
    let (key, text) = (member.key(handler), &failure.text);

    let mut session = worker.session().await?;
    statement(COUNTING, session.begin(&worker.cx.begin)).await?;
    if let Some(row) = member.job.receipt.kept_row() {
        guarded(session.messages().hold(row.lease)).await?;
    }
    let recording = session.record_failure(key, text, member.job.has_open_start);
    let attempts = statement(COUNTING, recording).await?;
    let spent = Spent {
        attempts,
        since_first: statement(COUNTING, session.failing_for(key)).await?,
        delay: handler
            .retry
            .after_failure(attempts)
            .max(asked.unwrap_or_default()),
        may_pass: asked.is_some() || !is_final,
    };
    member.job.failing_since = Instant::now().checked_sub(spent.since_first);
    let is_last = handler.attempts.are_used_up(spent);
    let is_spared = is_last && pause::is_paused(&member.job, text);
    let next = if is_spared {
        // The count is taken back, so that the message has an attempt left when the handler works again.
        statement(COUNTING, session.roll_back()).await?;
        statement(COUNTING, session.begin(&worker.cx.begin)).await?;
        Next::Wait {
            delay: pause::delay_of_spared(handler).max(asked.unwrap_or_default()),
        }
    } else if is_last {
        Next::GiveUp
    } else {
        Next::Wait { delay: spent.delay }
    };
    worker.commit(session).await?;
    member.job.has_counts = true;
    if !is_spared {
        member.job.has_open_start = false;
        report(handler, member, failure, attempts);
    }
    // With little traffic the health never sees ten failures. A delay that the handler asked for is no trouble.
    if spent.since_first >= TOO_LONG && asked.is_none() && handler.counters.alarm.take_turn() {
        tracing::error!(
            consumer = %handler.consumer,
            message_id = %member.id,
            minutes = spent.since_first.as_secs() / 60,
            failure = failure.text.as_str(),
            "a message has been failing for minutes, and others may too"
        );
    }
    Ok(next)
}

fn report<Db: InboxDatabase>(
    handler: &Registered<Db>,
    member: &Member<Db>,
    failure: &Failure,
    attempt: u32,
) {
    handler.counters.count(Event::Failure);
    tracing::warn!(
        consumer = %handler.consumer,
        message_id = %member.id,
        handler = handler.spec.name,
        attempt,
        max_attempts = handler.spec.max_attempts,
        failure = failure.text.as_str(),
        "the handler failed"
    );
}
