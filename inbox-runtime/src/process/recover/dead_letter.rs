//! Writes dead letters. Writing one twice loses nothing, so after any error it is simply tried again.

use std::sync::Arc;

use inbox_core::{HandlerSpec, IdFrom, IdProblem, MessageId, OnDeadLetter, Peer, Reply};

use super::pause::{unless_for_another_version, unless_paused};
use super::reclaim::{commit_without_claim, reclaim, try_claim};
use crate::db::{
    ClaimKey, DeadLetter, DeadLetterReason, Ending, ExistingEntry, FailureText, InboxDatabase,
    Known, Session,
};
use crate::model::{Context, Finished, Job, Outcome, Registered, Retry, Stored};
use crate::observe::Event;
use crate::process::worker::{
    Jobs, Member, Refusal, Worker, guarded, record, report_collision, send_back, statement, storing,
};
use crate::wait::Taken;

const STORING: &str = "storing the dead letter";

const WHERE_THE_ID_IS: &str = "; let the producer set one, or tell the handler where it is: `id = \"payload:/order_id\"` or \
    `id = \"header:NAME\"`";

const BLOCKED: &str = "another message under this id, with another payload, is an open dead letter; decide about both";

const COLLISION: &str = "another message under this id, with another payload, was processed or waits for its next attempt: \
    the id is not unique, or the producer changed the message between two sends";

/// The message has failed for the last time.
pub(super) async fn give_up<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    reason: DeadLetterReason,
    failure: &FailureText,
) -> Outcome {
    let session = reclaim(worker, handler, member).await?;
    let letter = letter(member, reason, failure);
    store_under_claim(worker, session, &member.job, member.key(handler), letter).await
}

pub(super) async fn undecodable<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<Db>,
    session: Session<Db>,
    text: &FailureText,
) -> Outcome {
    if let Err(retry) = unless_paused(&member.job, text) {
        worker.roll_back(session).await;
        return Err(retry);
    }
    let letter = letter(member, DeadLetterReason::Undecodable, text);
    store_under_claim(worker, session, &member.job, member.key(handler), letter).await
}

/// The claim found all attempts spent: by crashes, or a crash came between the last failure and its dead letter.
pub(super) async fn exhausted<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<Db>,
    session: Session<Db>,
) -> Outcome {
    let failures = member.counted().attempts;
    let text = match member.earlier_attempts().saturating_sub(failures) {
        0 => FailureText::new("the message had used up its attempts before"),
        crashes => FailureText::new(format!(
            "{crashes} attempts ended with their process (a crash, an abort, the memory limit, a kill), and \
             {failures} failed"
        )),
    };
    let letter = letter(member, DeadLetterReason::AttemptsExhausted, &text);
    store_under_claim(worker, session, &member.job, member.key(handler), letter).await
}

/// The id has an open dead letter. A copy of that message changes nothing; another payload is stored beside it.
pub(super) async fn blocked<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<Db>,
    mut session: Session<Db>,
) -> Outcome {
    let text = FailureText::new(BLOCKED);
    let letter = letter(member, DeadLetterReason::Blocked, &text);
    write(
        worker.cx,
        &mut session,
        &member.job,
        &letter,
        ExistingEntry::Leave,
    )
    .await?;
    commit_without_claim(worker, session, member.key(handler)).await?;
    tracing::warn!(
        "an open dead letter holds the message id, so a copy does not run; replay the dead letter, which \
         `inbox dead-letters list --message-id ..` finds"
    );
    Ok(Finished::DeadLetter)
}

/// Another payload was processed or parked under the id.
pub(super) async fn collision<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    member: &Member<Db>,
) -> Outcome {
    let text = FailureText::new(COLLISION);
    store(
        worker,
        &member.job,
        &letter(member, DeadLetterReason::Collision, &text),
    )
    .await
}

/// A message could not be stored, because one with another payload has its id.
pub(crate) async fn other_payload<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    job: &Job<Db>,
    key: ClaimKey<'_>,
    known: Known,
) -> Outcome {
    let (reason, text) = if known.is_dead {
        (DeadLetterReason::Blocked, FailureText::new(BLOCKED))
    } else if worker.cx.settings.dead_letter_collisions {
        (DeadLetterReason::Collision, FailureText::new(COLLISION))
    } else {
        report_collision(job, key, "was stored or processed before");
        return Ok(Finished::Duplicate);
    };
    store(
        worker,
        job,
        &letter_of(job, Some(key.message_id), reason, &text),
    )
    .await
}

/// What a handler committed cannot be undone and may be half of the work. The claim stays, and a person decides.
pub(super) async fn handler_committed<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    member: &Member<Db>,
    failure: &FailureText,
) -> Outcome {
    let text = FailureText::new(format!(
        "the handler made the inbox transaction durable itself (a COMMIT of its own), for this message or another in \
         the same transaction; whether its work is complete is not known, and it will not be repeated. {}",
        failure.as_str()
    ));
    store(
        worker,
        &member.job,
        &letter(member, DeadLetterReason::HandlerCommitted, &text),
    )
    .await
}

/// The message has no handler, no id, or no place among the stored ones.
pub(crate) async fn refuse<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    mut job: Taken<Job<Db>>,
    why: Refusal,
) -> Jobs<Db> {
    let outcome = match why {
        Refusal::NoId(problem) if job.peer() != Peer::Broker => {
            Err(send_back(&mut job, Reply::Invalid(problem.to_string())))
        }
        Refusal::NoHandler(text) if job.peer() == Peer::Client => {
            Err(send_back(&mut job, Reply::Invalid(text)))
        }
        Refusal::NoHandler(text) => {
            unclaimed(
                worker,
                &job,
                DeadLetterReason::UnknownType,
                &FailureText::new(text),
            )
            .await
        }
        Refusal::Incomplete(reason, text) => {
            unclaimed(worker, &job, reason, &FailureText::new(text)).await
        }
        Refusal::NoId(problem) => {
            let is_missing = matches!(problem, IdProblem::Missing { .. });
            let remedy = if is_missing { WHERE_THE_ID_IS } else { "" };
            let text = FailureText::new(format!("{problem}{remedy}"));
            let letter = letter_of(&job, problem.found(), DeadLetterReason::InvalidId, &text);
            match unless_paused(&job, &text) {
                Ok(()) => store(worker, &job, &letter).await,
                Err(retry) => Err(retry),
            }
        }
    };
    record(&mut job, None, outcome);
    Jobs::from_buf([job])
}

async fn unclaimed<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    job: &Job<Db>,
    reason: DeadLetterReason,
    text: &FailureText,
) -> Outcome {
    unless_for_another_version(worker.cx, job, text)?;
    unless_paused(job, text)?;
    let from = spec_of(job).map_or(IdFrom::MessageId, |spec| spec.id);
    let id = job.id(from).ok();
    let letter = letter_of(job, id.as_ref().map(MessageId::as_str), reason, text);
    let (Some(consumer), Some(message_id)) = (letter.consumer, letter.id) else {
        return store(worker, job, &letter).await;
    };
    // It is for one consumer, which may have processed a copy.
    let key = ClaimKey {
        consumer,
        message_id,
    };
    match try_claim(worker, key, &job.envelope).await? {
        Some((session, _)) => store_under_claim(worker, session, job, key, letter).await,
        None => {
            worker.unacked.note_unflushed();
            Ok(Finished::Duplicate)
        }
    }
}

fn spec_of<Db: InboxDatabase>(job: &Job<Db>) -> Option<&HandlerSpec> {
    job.handler.as_ref().ok().map(|handler| &handler.spec)
}

fn letter_of<'a, Db: InboxDatabase>(
    job: &'a Job<Db>,
    id: Option<&'a str>,
    reason: DeadLetterReason,
    text: &'a FailureText,
) -> DeadLetter<'a> {
    let spec = spec_of(job);
    let mut letter = DeadLetter::new(&job.route.source, &job.envelope, reason, text);
    letter.consumer = spec.map(|spec| spec.consumer).or(job.receipt.stored_for());
    letter.handler = spec.map(|spec| spec.name);
    letter.id = id;
    letter
}

fn letter<'a, Db: InboxDatabase>(
    member: &'a Member<Db>,
    reason: DeadLetterReason,
    text: &'a FailureText,
) -> DeadLetter<'a> {
    let mut letter = letter_of(&member.job, Some(member.id.as_str()), reason, text);
    if !reason.leaves_claim() {
        letter.attempts = member.earlier_attempts();
    }
    letter
}

/// Stores a dead letter in the transaction that holds the message's claim.
async fn store_under_claim<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    mut session: Session<Db>,
    job: &Job<Db>,
    key: ClaimKey<'_>,
    mut letter: DeadLetter<'_>,
) -> Outcome {
    if letter.reason != DeadLetterReason::AttemptsExhausted {
        // This failure is not counted yet.
        let counting = session.record_failure(key, letter.text, job.has_open_start);
        letter.attempts = statement(STORING, counting).await?;
    }
    write(worker.cx, &mut session, job, &letter, ExistingEntry::Reopen).await?;
    commit_without_claim(worker, session, key).await?;
    Ok(report(job, &letter))
}

/// Stores a dead letter that has no claim to win.
async fn store<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    job: &Job<Db>,
    letter: &DeadLetter<'_>,
) -> Outcome {
    let mut session = worker.open_transaction().await?;
    write(worker.cx, &mut session, job, letter, ExistingEntry::Reopen).await?;
    worker.commit(session).await?;
    Ok(report(job, letter))
}

/// Writes a dead letter, and ends the row of a stored message with it.
async fn write<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    job: &Job<Db>,
    letter: &DeadLetter<'_>,
    existing: ExistingEntry,
) -> Result<(), Retry> {
    if let Some(row) = job.receipt.kept_row() {
        let ending = ending(job, row, letter.reason);
        guarded(session.messages().end(&[row.lease], ending)).await?;
    }
    storing(
        cx,
        job,
        STORING,
        session.store_dead_letter(letter, existing),
    )
    .await
}

fn ending<Db: InboxDatabase>(job: &Job<Db>, row: &Stored, reason: DeadLetterReason) -> Ending {
    let asks_to = |handler: &Arc<Registered<Db>>| {
        let spec = &handler.spec;
        Some(spec.consumer) == row.consumer.as_deref()
            && spec.order_by.is_some()
            && spec.on_dead_letter == OnDeadLetter::Stop
    };
    let stops = match &job.handler {
        Ok(handler) => asks_to(handler),
        Err(_) => row.unreadable.is_none() && job.route.handlers.iter().any(asks_to),
    };
    // After a collision, a message with this id was processed.
    if stops && row.aggregate.is_some() && reason != DeadLetterReason::Collision {
        Ending::Stopped
    } else {
        Ending::Dead
    }
}

fn report<Db: InboxDatabase>(job: &Job<Db>, letter: &DeadLetter<'_>) -> Finished {
    match letter.reason {
        DeadLetterReason::Collision => job.counters().count(Event::Collision),
        _ => job.note_refusal(),
    }
    tracing::error!(
        consumer = letter.consumer,
        message_id = letter.id,
        source = letter.source,
        reason = letter.reason.as_str(),
        failure = letter.text.as_str(),
        attempts = letter.attempts,
        stops_aggregate = job
            .receipt
            .kept_row()
            .map(|row| ending(job, row, letter.reason) == Ending::Stopped),
        "kept as a dead letter"
    );
    Finished::DeadLetter
}
