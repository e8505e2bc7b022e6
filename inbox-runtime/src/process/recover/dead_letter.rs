//! Writes dead letters. Writing one twice loses nothing, so after any error it is simply tried again.

use inbox_core::{
    ClaimKey, DeadLetter, DeadLetterReason, ExistingEntry, FailureText, IdFrom, InboxDatabase,
    MessageId, Session,
};

use super::pause::unless_paused;
use super::reclaim::{commit_without_claim, reclaim, try_claim};
use crate::model::{Finished, Job, Outcome, Registered};
use crate::observe::Event;
use crate::process::worker::{Jobs, Member, Refusal, Worker, record, statement, storing};
use crate::wait::Taken;

const STORING: &str = "storing the dead letter";

/// The message has failed for the last time.
pub(super) async fn give_up<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    reason: DeadLetterReason,
    failure: &FailureText,
) -> Outcome {
    let session = reclaim(worker, handler, member).await?;
    let letter = letter(handler, member, reason, failure);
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
    let letter = letter(handler, member, DeadLetterReason::Undecodable, text);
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
    let letter = letter(handler, member, DeadLetterReason::AttemptsExhausted, &text);
    store_under_claim(worker, session, &member.job, member.key(handler), letter).await
}

/// The id has an open dead letter. A copy of that message changes nothing; another payload is stored beside it.
pub(super) async fn blocked<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<Db>,
    mut session: Session<Db>,
) -> Outcome {
    let text = FailureText::new(
        "another message under this id, with another payload, is an open dead letter; decide about both",
    );
    let letter = letter(handler, member, DeadLetterReason::Blocked, &text);
    storing(
        worker.cx,
        &member.job,
        STORING,
        session.store_dead_letter(&letter, ExistingEntry::Leave),
    )
    .await?;
    commit_without_claim(worker, session, member.key(handler)).await?;
    tracing::warn!("an open dead letter holds the message id");
    Ok(Finished::DeadLetter)
}

/// Another payload was processed or parked under the id.
pub(super) async fn collision<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<Db>,
) -> Outcome {
    let text = FailureText::new(
        "another message under this id, with another payload, was processed or waits for its next attempt: the id is \
         not unique, or the producer changed the message between two sends",
    );
    store(
        worker,
        &member.job,
        &letter(handler, member, DeadLetterReason::Collision, &text),
    )
    .await
}

/// What a handler committed cannot be undone and may be half of the work. The claim stays, and a person decides.
pub(super) async fn handler_committed<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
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
        &letter(handler, member, DeadLetterReason::HandlerCommitted, &text),
    )
    .await
}

/// The message has no handler or no id.
pub(crate) async fn refuse<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    mut job: Taken<Job<Db>>,
    why: Refusal,
) -> Jobs<Db> {
    let outcome = match why {
        Refusal::NoHandler(text) => no_handler(worker, &job, &FailureText::new(text)).await,
        Refusal::NoId(problem) => {
            let text = FailureText::new(&problem);
            let mut letter = DeadLetter::new(
                &job.route.source,
                &job.envelope,
                DeadLetterReason::InvalidId,
                &text,
            );
            letter.id = problem.found();
            if let Ok(handler) = &job.handler {
                letter.consumer = Some(handler.consumer.as_str());
                letter.handler = Some(handler.spec.name);
            }
            match unless_paused(&job, &text) {
                Ok(()) => store(worker, &job, &letter).await,
                Err(retry) => Err(retry),
            }
        }
    };
    record(&mut job, None, outcome);
    Jobs::from_buf([job])
}

async fn no_handler<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    job: &Job<Db>,
    text: &FailureText,
) -> Outcome {
    unless_paused(job, text)?;
    let id = job.id(IdFrom::MessageId).ok();
    let mut letter = DeadLetter::new(
        &job.route.source,
        &job.envelope,
        DeadLetterReason::UnknownType,
        text,
    );
    letter.id = id.as_ref().map(MessageId::as_str);
    letter.consumer = job.receipt.stored_for();
    let (Some(consumer), Some(message_id)) = (letter.consumer, letter.id) else {
        return store(worker, job, &letter).await;
    };
    // It waited in the database for one consumer, which may have processed a copy.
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

fn letter<'a, Db: InboxDatabase>(
    handler: &'a Registered<Db>,
    member: &'a Member<Db>,
    reason: DeadLetterReason,
    text: &'a FailureText,
) -> DeadLetter<'a> {
    let mut letter = DeadLetter::new(&member.job.route.source, &member.job.envelope, reason, text);
    letter.consumer = Some(handler.consumer.as_str());
    letter.handler = Some(handler.spec.name);
    letter.id = Some(member.id.as_str());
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
    storing(
        worker.cx,
        job,
        STORING,
        session.store_dead_letter(&letter, ExistingEntry::Reopen),
    )
    .await?;
    commit_without_claim(worker, session, key).await?;
    Ok(report(job, &letter))
}

/// Stores a dead letter that has no claim to win.
async fn store<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    job: &Job<Db>,
    letter: &DeadLetter<'_>,
) -> Outcome {
    let mut session = worker.session().await?;
    statement(STORING, session.begin(&worker.cx.begin)).await?;
    storing(
        worker.cx,
        job,
        STORING,
        session.store_dead_letter(letter, ExistingEntry::Reopen),
    )
    .await?;
    worker.commit(session).await?;
    Ok(report(job, letter))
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
        "kept as a dead letter"
    );
    Finished::DeadLetter
}
