//! A message that kills its process cannot count its failure, so a redelivery counts its start beforehand.
//!
//! A start that never ended makes the message a suspect, and so does its last attempt. A suspect runs exclusively: if
//! the process dies again, no neighbour is blamed. A redelivery is always alone in its group.

use inbox_core::InboxDatabase;

use crate::model::{Finished, Outcome, Retry};
use crate::process::worker::{Group, Worker, statement};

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
    if !member.job.is_redelivered || member.job.task().has_open_start {
        return Ok(Start::Ordinary);
    }
    let below = Some(handler.spec.max_attempts);
    Box::pin(write(worker, group, below)).await
}

/// Waits until no other handler runs, then counts the start.
pub(super) async fn count_exclusively<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<(), Retry> {
    let cx = worker.cx;
    group.permit = None;
    worker.rest().await;
    let permit = cx.unless_stopped(cx.exclusive.exclusive()).await;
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
    let counting = session.record_start(&worker.cx.begin, member.key(handler), below);
    let counted = statement("counting the start", counting).await?;
    worker.keep(session);
    let task = member.job.task_mut();
    if counted.is_none() {
        task.has_counts = true;
        return Ok(Start::Suspect);
    }
    task.has_open_start = true;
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
    let task = member.job.task_mut();
    let is_duplicate = outcome == Ok(Finished::Duplicate);
    // The commit has removed the counts; a dead letter keeps them.
    if matches!(outcome, Ok(Finished::Processed | Finished::DeadLetter)) {
        task.has_open_start = false;
    }
    // One try. If the database is away, the next pass takes the open start as its own.
    if (task.has_open_start || (is_duplicate && task.has_counts))
        && let Ok(mut session) = worker.try_session().await
    {
        let forgetting = session.forget_start(&worker.cx.begin, member.key(handler), is_duplicate);
        if statement("ending the start", Box::pin(forgetting))
            .await
            .is_ok()
        {
            worker.keep(session);
            member.job.task_mut().has_open_start = false;
        }
    }
}
