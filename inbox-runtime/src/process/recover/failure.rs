//! Whose fault was it? Decides whether a failure costs a message an attempt.

use std::time::Duration;

use inbox_core::{
    DeadLetterReason, ErrorClass, FailureText, FoundClaim, HandlerError, InboxDatabase,
};

use super::park::wait;
use super::{dead_letter, doubt};
use crate::model::{Outcome, Registered, Retry};
use crate::observe::Event;
use crate::process::worker::{Failure, FailureKind, Group, Member, Worker, statement};
use crate::wait::backoff;

/// How long a message waits when an argument of its handler cannot be provided.
const MISCONFIGURED_DELAY: Duration = Duration::from_secs(30);

/// Handlers ran, and their transaction was rolled back.
pub(super) async fn failed<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    failure: &Failure,
) -> Outcome {
    tracing::debug!(failure = failure.text.as_str(), "rolled back");
    doubt::raise(group);
    let session = match worker.try_session().await {
        Err(_) if !group.is_single() => worker.session().await?,
        // One try tells an outage, which counts nothing, from a connection that this message has broken.
        session => session?,
    };
    match doubt::resolve(worker, group, session).await? {
        FoundClaim::Ours => Ok(doubt::report_committed(worker, group, &failure.text).await),
        _ if !group.is_single() => Err(split(group, failure)),
        // A copy was processed meanwhile: the next claim says "duplicate".
        FoundClaim::Foreign => Err(Retry::ALONE),
        _ => {
            let (handler, member) = group.first();
            judge(worker, handler, member, failure).await
        }
    }
}

/// Among several nobody knows who is to blame: they come again, a batch in halves and others one by one.
fn split<Db: InboxDatabase>(group: &Group<Db>, failure: &Failure) -> Retry {
    match failure.cause {
        Some(ErrorClass::Transient) => group.handler.sharing.note_conflict(),
        _ => group.handler.sharing.note_failure(),
    }
    match group.handler.spec.batch {
        Some(_) => Retry::Regroup(group.members.len().div_ceil(2)),
        None => Retry::ALONE,
    }
}

async fn judge<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    failure: &Failure,
) -> Outcome {
    let (task, text) = (member.job.task(), failure.text.as_str());
    match (failure.cause, failure.kind) {
        (Some(ErrorClass::Transient), _) if task.conflicts + 1 < handler.retry.transient_runs => {
            Err(Retry::Conflict)
        }
        (Some(ErrorClass::Outage), _) => {
            // Ours has just answered, so it may be another database, and that can take long.
            tracing::warn!(
                failure = text,
                "the database was not available to the handler"
            );
            let delay = backoff::temporary(task.uncounted_tries.saturating_add(1));
            wait(
                worker,
                handler,
                member,
                delay,
                Retry::Infrastructure(Some(delay)),
            )
            .await
        }
        (_, FailureKind::Infrastructure) => {
            tracing::warn!(
                error = text,
                "ending the transaction failed; the message is tried again"
            );
            Err(Retry::Infrastructure(None))
        }
        (_, FailureKind::Configuration) => {
            tracing::error!(
                handler = handler.spec.name,
                error = text,
                "a handler argument cannot be provided; the message is tried again"
            );
            Err(Retry::Infrastructure(Some(MISCONFIGURED_DELAY)))
        }
        (_, FailureKind::Rejected) => {
            let reason = DeadLetterReason::Rejected;
            dead_letter::give_up(worker, handler, member, reason, &failure.text).await
        }
        (_, FailureKind::Handler(asked)) => {
            spend_attempt(worker, handler, member, &failure.text, asked).await
        }
    }
}

/// Counts the failure. The message waits, at least as long as its handler `asked`, or has used up its attempts.
async fn spend_attempt<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    failure: &FailureText,
    asked: Option<Duration>,
) -> Outcome {
    let is_last = member.earlier_attempts().saturating_add(1) >= handler.spec.max_attempts;
    let delay = if is_last && handler.counters.seems_broken() {
        // Not counted, so that the message has an attempt left when the handler works again.
        tracing::error!(
            consumer = %handler.consumer,
            message_id = %member.id,
            in_a_row = worker.cx.settings.broken_after,
            failure = failure.as_str(),
            "so many messages failed in a row that the handler or what it needs is to blame: no more dead letters \
             until one succeeds; the messages are tried again"
        );
        handler.retry.longest
    } else {
        let attempts = count(worker, handler, member, failure).await?;
        if attempts >= handler.spec.max_attempts {
            let reason = DeadLetterReason::AttemptsExhausted;
            return dead_letter::give_up(worker, handler, member, reason, failure).await;
        }
        let asked = asked.unwrap_or_default().min(HandlerError::LONGEST_DELAY);
        handler.retry.after_failure(attempts).max(asked)
    };
    wait(worker, handler, member, delay, Retry::Failed(delay)).await
}

/// Counts in a transaction of its own, and returns how many attempts are spent.
async fn count<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    failure: &FailureText,
) -> Result<u32, Retry> {
    let what = "counting the failure";
    let mut session = worker.session().await?;
    statement(what, session.begin(&worker.cx.begin)).await?;
    let ends_start = member.job.task().has_open_start;
    let attempts = statement(
        what,
        session.record_failure(member.key(handler), failure, ends_start),
    )
    .await?;
    worker.commit(session).await?;
    let task = member.job.task_mut();
    (task.has_open_start, task.has_counts) = (false, true);
    handler.counters.count(Event::Failure);
    tracing::warn!(
        consumer = %handler.consumer,
        message_id = %member.id,
        handler = handler.spec.name,
        attempt = attempts,
        max_attempts = handler.spec.max_attempts,
        failure = failure.as_str(),
        "the handler failed"
    );
    Ok(attempts)
}
