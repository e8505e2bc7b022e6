//! Whose fault was it? Decides whether a failure costs a message an attempt.

use std::time::Duration;

use inbox_core::__private::ErrorClass;
use inbox_core::Peer;

use super::park::wait;
use super::{attempt, client, dead_letter, doubt, pause, witness};
use crate::db::{DeadLetterReason, FoundClaim, InboxDatabase};
use crate::model::{Job, Outcome, Registered, Retry, place};
use crate::process::worker::{Failure, FailureKind, Group, Member, Worker};
use crate::wait::backoff::{self, LASTING};

/// How long a message waits when an argument of its handler cannot be provided.
const MISCONFIGURED_DELAY: Duration = Duration::from_secs(30);

/// Short enough for the health to keep showing the fault.
const LONGEST_UNCOUNTED_DELAY: Duration = Duration::from_secs(50);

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
        // One try: whatever failed during an outage counts nothing.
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

/// What the database answered comes before what the handler made of it.
async fn judge<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    failure: &Failure,
) -> Outcome {
    let (job, text, monitor) = (&mut *member.job, failure.text.as_str(), &worker.cx.monitor);
    if failure.cause != Some(ErrorClass::Connection) {
        job.lost_connections = 0;
    } else if !witness::blames(worker, job).await {
        tracing::warn!(
            failure = text,
            "the handler's connection failed; nothing is counted against the message"
        );
        return Err(Retry::LostConnection);
    }
    let tries = uncounted_tries(job);
    let backoff = uncounted_delay(job, tries);
    let delay = match (failure.cause, failure.kind) {
        (Some(ErrorClass::Transient), _) if job.conflicts + 1 < handler.retry.transient_runs => {
            return Err(Retry::Conflict);
        }
        (Some(ErrorClass::Transient), _) => {
            tracing::warn!(failure = text, "the handler keeps meeting conflicts");
            handler.retry.after_failure(1).max(backoff)
        }
        (Some(ErrorClass::Outage), _) => {
            tracing::warn!(
                failure = text,
                "the database was not available to the handler"
            );
            backoff
        }
        (Some(ErrorClass::Schema), _) if tries < LASTING => {
            tracing::warn!(
                failure = text,
                "the schema may have changed; trying another connection"
            );
            // Not parked: if this lasts, the pause leaves the messages with their broker.
            return Err(Retry::Infrastructure(Some(backoff)));
        }
        (Some(ErrorClass::Schema), _) => {
            pause::unless_paused(job, &failure.text)?;
            // One message is one refusal, however often it comes back.
            if job.receipt.waited().is_none() {
                job.note_refusal();
            }
            let what = format!(
                "the schema or the privileges do not fit the handler {}",
                place(&handler.spec)
            );
            monitor.report_fault(&what, text);
            backoff
        }
        (_, FailureKind::Infrastructure) => {
            tracing::warn!(
                error = text,
                "ending the transaction failed; the message is tried again"
            );
            return Err(Retry::Infrastructure(None));
        }
        (_, FailureKind::Configuration) => {
            monitor.report_fault(
                &format!("an argument of `{}` cannot be provided", handler.spec.name),
                text,
            );
            return Err(Retry::Infrastructure(Some(MISCONFIGURED_DELAY)));
        }
        _ if job.peer() == Peer::Client => return Err(client::failed(job, failure)),
        (_, FailureKind::Rejected) => {
            pause::unless_paused(job, &failure.text)?;
            let reason = DeadLetterReason::Rejected;
            return dead_letter::give_up(worker, handler, member, reason, &failure.text).await;
        }
        (_, FailureKind::Handler(_) | FailureKind::Bug) => {
            return attempt::spend(worker, handler, member, failure).await;
        }
    };
    // Our own statements work, so other messages may too: this one must not keep their place.
    wait(
        worker,
        handler,
        member,
        delay,
        Retry::Infrastructure(Some(delay)),
    )
    .await
}

/// A message from the database waits the longer, the longer it has been there.
fn uncounted_delay<Db: InboxDatabase>(job: &Job<Db>, tries: u32) -> Duration {
    let by_age = (job.receipt.waited().unwrap_or_default() / 4).min(LONGEST_UNCOUNTED_DELAY);
    backoff::temporary(tries).max(by_age)
}

/// About which try this is. They are written nowhere, so a message from the database is taken to have had several.
fn uncounted_tries<Db: InboxDatabase>(job: &Job<Db>) -> u32 {
    let before = match job.receipt.waited() {
        Some(_) => LASTING,
        None => job.receipt.earlier_deliveries,
    };
    before.saturating_add(job.uncounted_tries).saturating_add(1)
}
