//! A failure that is the message's own: it is counted, and the message waits or has had enough.

use std::time::{Duration, Instant};

use inbox_core::{DeadLetterReason, ErrorClass, HandlerError, InboxDatabase};

use super::park::{park, wait};
use super::{dead_letter, pause};
use crate::model::{Outcome, Registered, Retry, Spent};
use crate::observe::Event;
use crate::process::worker::{Failure, FailureKind, Member, Worker, statement};

const COUNTING: &str = "counting the failure";

/// Nobody can wake a message at its broker, so one that could be woken waits there no longer than this.
const LONGEST_AT_THE_BROKER: Duration = Duration::from_secs(8);

pub(super) async fn spend<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    failure: &Failure,
) -> Outcome {
    let asked = match failure.kind {
        FailureKind::Handler(asked) => asked.map(|asked| asked.min(HandlerError::LONGEST_DELAY)),
        _ => None,
    };
    let is_final =
        matches!(failure.kind, FailureKind::Bug) || failure.cause == Some(ErrorClass::Statement);
    let (key, text) = (member.key(handler), &failure.text);

    let mut session = worker.session().await?;
    statement(COUNTING, session.begin(&worker.cx.begin)).await?;
    let attempts = statement(
        COUNTING,
        session.record_failure(key, text, member.job.has_open_start),
    )
    .await?;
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
    let is_dead = is_last && !is_spared;
    if is_spared {
        // The count is taken back, so that the message has an attempt left when the handler works again.
        statement(COUNTING, session.roll_back()).await?;
        statement(COUNTING, session.begin(&worker.cx.begin)).await?;
    }
    let is_wakeable =
        asked.is_none() && (is_spared || spent.may_pass && handler.attempts.allow_waking(attempts));
    if !is_dead {
        statement(
            COUNTING,
            session.set_wakeable(member.key(handler), is_wakeable),
        )
        .await?;
    }
    worker.commit(session).await?;
    member.job.has_counts = true;

    let delay = if is_spared {
        spent.delay.max(handler.retry.longest)
    } else {
        member.job.has_open_start = false;
        report(handler, member, failure, attempts);
        spent.delay
    };
    if is_dead {
        dead_letter::give_up(
            worker,
            handler,
            member,
            DeadLetterReason::AttemptsExhausted,
            text,
        )
        .await
    } else if is_wakeable
        && delay > LONGEST_AT_THE_BROKER.max(worker.cx.settings.longest_delay_in_memory)
        && member.job.receipt.stored_for().is_none()
    {
        park(worker, handler, member, delay).await
    } else {
        wait(worker, handler, member, delay, Retry::Failed(delay)).await
    }
}

fn report<Db: InboxDatabase>(
    handler: &Registered<Db>,
    member: &Member<Db>,
    failure: &Failure,
    attempt: u32,
) {
    handler.counters.count(Event::Failure);
    handler.recovery.note_failure(attempt);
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
