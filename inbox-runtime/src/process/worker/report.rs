//! Counts and logs what happens on the way.

use inbox_core::{MessageId, Peer, Reply};

use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::{ClaimKey, FailureText, InboxDatabase};
use crate::model::{Context, Finished, Job, Outcome, Retry};
use crate::observe::Event;

/// Records the outcome of a job: in the counters, in the log and in the job.
pub(crate) fn record<Db: InboxDatabase>(
    job: &mut Job<Db>,
    id: Option<&MessageId>,
    outcome: Outcome,
) {
    let (name, event) = match outcome {
        Ok(Finished::Processed) => ("processed", Some(Event::Processed)),
        Ok(Finished::Duplicate) => ("duplicate", Some(Event::Duplicate)),
        Ok(Finished::DeadLetter) => ("dead_letter", Some(Event::DeadLetter)),
        Ok(Finished::Parked) => ("parked", Some(Event::Parked)),
        Ok(Finished::Stored) => ("stored", Some(Event::Stored)),
        // Counted when it was written, like the failures that end parked or as dead letters.
        Err(Retry::Failed(_)) => ("retry", None),
        Err(Retry::Conflict) => ("undecided", Some(Event::Conflict)),
        Err(Retry::InProgressElsewhere) => ("undecided", Some(Event::InProgressElsewhere)),
        Err(Retry::Refused) => ("refused", None),
        Err(Retry::Paused) => ("paused", None),
        Err(Retry::Infrastructure(_) | Retry::LostConnection) => {
            ("undecided", Some(Event::Infrastructure))
        }
        Err(Retry::UnknownCommit) => ("undecided", Some(Event::UnknownCommit)),
        Err(Retry::CutOff | Retry::Requeue | Retry::Regroup(_)) => return job.record(outcome),
    };
    let handler = job.handler.as_ref().ok();
    if let Some(event) = event {
        job.counters().count(event);
    }
    if let Ok(Finished::Processed | Finished::Stored) = outcome {
        end_pause(job);
    }
    tracing::debug!(
        consumer = handler.map(|handler| handler.consumer.as_str()),
        message_id = id.map_or("", MessageId::as_str),
        source = job.route.source.as_str(),
        outcome = name,
        why = outcome.err().map(tracing::field::debug),
        "{}",
        if outcome.is_ok() {
            "done"
        } else {
            "to be tried again"
        }
    );
    job.record(outcome);
}

/// Leaves a message with the peer that waits for it. Nothing is written.
pub(crate) fn send_back<Db: InboxDatabase>(job: &mut Job<Db>, reply: Reply) -> Retry {
    // A client reads its reply. What a sender is told, nobody may ever look at.
    if job.peer() == Peer::Sender {
        tracing::warn!(source = job.route.source, why = ?reply, "a message was refused");
    }
    job.reply = Some(Box::new(reply));
    Retry::Refused
}

/// A success shows that neither its source nor its handler refuses everything.
fn end_pause<Db: InboxDatabase>(job: &Job<Db>) {
    let was_paused = job.route.unrouted.refusals.note_success() | job.refusals().note_success();
    if was_paused && let Ok(handler) = &job.handler {
        tracing::info!(consumer = %handler.consumer, source = job.route.source, "a message succeeded; the pause is over");
    }
}

/// Like [`statement`], for one that stores a dead letter or parks a message: without it the delivery is stuck.
pub(crate) async fn storing<Db: InboxDatabase>(
    cx: &Context<Db>,
    job: &Job<Db>,
    what: &'static str,
    statement: impl Future<Output = Result<(), sqlx::Error>>,
) -> Result<(), Retry> {
    let answer = limited(STATEMENT_LIMIT, what, statement).await;
    answer.map_err(|error| not_stored(cx, job, what, &error))
}

pub(crate) fn not_stored<Db: InboxDatabase>(
    cx: &Context<Db>,
    job: &Job<Db>,
    what: &str,
    error: &sqlx::Error,
) -> Retry {
    job.counters().count(Event::NotStored);
    let error = FailureText::of_error(error);
    let (message_id, bytes) = (job.envelope.id.as_deref(), job.envelope.payload.len());
    tracing::error_span!("inbox.store", source = job.route.source, message_id, bytes).in_scope(
        || {
            cx.monitor
                .report_fault(&format!("{what} failed"), error.as_str())
        },
    );
    Retry::Infrastructure(None)
}

/// Runs statements of ours within their time limit. After an error the caller must drop the session, as `?` does.
pub(crate) async fn statement<T>(
    what: &'static str,
    statements: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, Retry> {
    let answer = limited(STATEMENT_LIMIT, what, statements).await;
    answer.map_err(|error| infrastructure(what, &error))
}

/// Like [`statement`], for one that answers whether a stored message still has its lease.
pub(crate) async fn guarded(
    is_held: impl Future<Output = Result<bool, sqlx::Error>>,
) -> Result<(), Retry> {
    let is_held = statement("checking the lease", is_held).await?;
    is_held.then_some(()).ok_or_else(lease_lost)
}

pub(crate) fn lease_lost() -> Retry {
    tracing::warn!("a lease was lost while its message was in work; that work is rolled back");
    Retry::InProgressElsewhere
}

/// A statement of ours failed, which is never the message's fault.
pub(crate) fn infrastructure(what: &str, error: &sqlx::Error) -> Retry {
    tracing::warn!(
        error = FailureText::of_error(error).as_str(),
        "{what} failed; nothing is counted against the message"
    );
    Retry::Infrastructure(None)
}

/// Two payloads came under one id, and the second is dropped.
pub(crate) fn report_collision<Db: InboxDatabase>(
    job: &Job<Db>,
    key: ClaimKey<'_>,
    state_of_the_first: &str,
) {
    job.counters().count(Event::Collision);
    tracing::error!(
        consumer = key.consumer,
        message_id = key.message_id,
        "another payload under an id that {state_of_the_first}: the id is not unique, or the producer changed the \
         message between two sends; it is skipped as a duplicate"
    );
}
