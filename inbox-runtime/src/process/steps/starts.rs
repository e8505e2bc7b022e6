//! A message that kills its process cannot count its failure, so a redelivery counts its start beforehand.
//!
//! A start that never ended makes the message a suspect, and so does its last attempt. A suspect runs exclusively: if
//! the process dies again, no neighbour is blamed. A redelivery is always alone in its group.

use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::InboxDatabase;
use crate::model::{Finished, Outcome, Retry};
use crate::process::worker::{Group, Worker, infrastructure, statement};

/// After so many the next pass takes the open start as its own.
const TRIES_TO_END: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Ordinary,
    /// Not counted yet: that is for [`count_exclusively`].
    Suspect,
}

/// Counts the start of a redelivery, unless it is a suspect.
pub(super) async fn count<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<Start, Retry> {
    let (handler, member) = group.first();
    if !member.job.receipt.is_redelivered || member.job.has_open_start {
        return Ok(Start::Ordinary);
    }
    let below = Some(handler.spec.max_attempts.unwrap_or(u32::MAX));
    Box::pin(write(worker, group, below)).await
}

/// Waits until no other handler of its mode runs, then counts the start.
pub(super) async fn count_exclusively<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<(), Retry> {
    let cx = worker.cx;
    group.permit = None;
    worker.rest().await;
    let permit = cx
        .unless_stopped(cx.exclusive_among(group.handler.spec.mode).exclusive())
        .await;
    group.permit = Some(permit.ok_or(Retry::Requeue)?);
    write(worker, group, None).await?;
    Ok(())
}

async fn write<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    below: Option<u32>,
) -> Result<Start, Retry> {
    let (handler, member) = group.first();
    let mut session = worker.session().await?;
    let what = "counting the start";
    let counting = session.record_start(&worker.cx.begin, member.key(handler), below);
    let counted = limited(STATEMENT_LIMIT, what, counting)
        .await
        .map_err(|error| {
            // It may be counted all the same, and must be ended: a network that flaps is no crash.
            member.job.has_open_start = !Db::is_known_rollback(&error);
            infrastructure(what, &error)
        })?;
    worker.keep(session);
    if counted.is_none() {
        member.job.has_counts = true;
        return Ok(Start::Suspect);
    }
    member.job.has_open_start = true;
    Ok(Start::Ordinary)
}

/// The process has survived the pass: its start no longer counts. Against a duplicate nothing counts any more.
pub(crate) async fn end<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    outcome: Outcome,
) {
    let (handler, member) = group.first();
    let outcome = member.outcome(outcome);
    let job = &mut member.job;
    let is_duplicate = outcome == Ok(Finished::Duplicate);
    // The commit has removed the counts; a dead letter keeps them.
    if matches!(outcome, Ok(Finished::Processed | Finished::DeadLetter)) {
        job.has_open_start = false;
    }
    if !(job.has_open_start || (is_duplicate && job.has_counts)) {
        return;
    }
    // This waits out an outage. The delivery may not survive that, and then nobody else knows of the start.
    for _ in 0..TRIES_TO_END {
        let Ok(mut session) = worker.session_despite_shutdown().await else {
            return;
        };
        let forgetting = session.forget_start(&worker.cx.begin, member.key(handler), is_duplicate);
        if statement("ending the start", Box::pin(forgetting))
            .await
            .is_ok()
        {
            worker.keep(session);
            member.job.has_open_start = false;
            return;
        }
    }
}
