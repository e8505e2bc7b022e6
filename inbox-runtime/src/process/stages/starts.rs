//! A message that kills its process cannot record its failure, so a redelivery records its start beforehand.
//!
//! A message is a suspect if one more crash would dead-letter it. A suspect runs exclusively, so that it is not blamed
//! for another message's crash. Until then it runs next to the others, because most crashes are no message's fault. A
//! redelivery is always alone in its group.

use futures_util::FutureExt as _;

use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::{InboxDatabase, Session};
use crate::process::connection::Connection;
use crate::process::group::Group;
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::{infrastructure, statement};

/// After this many failed tries, the next pass reuses the open start.
const MAX_END_TRIES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Ordinary,
    /// The start is not counted until [`count_exclusively`].
    Suspect,
}

/// Counts the start of a redelivery, unless it is a suspect.
pub(super) async fn count<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<Start, Retry> {
    let (_, member) = group.first();
    if !member.message.origin.is_redelivered() || member.message.progress.has_open_start {
        return Ok(Start::Ordinary);
    }
    write(conn, group, Start::Ordinary).boxed().await
}

/// Returns `true` if a copy holds a step's lease. It has no claim during a call, so its open start looks like a crash.
pub(super) async fn has_step_lease<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<bool, Retry> {
    let (handler, member) = group.first();
    if !handler.spec.has_steps || member.earlier().starts == 0 {
        return Ok(false);
    }
    let mut steps = session.steps(member.key(handler));
    statement("reading the steps", steps.is_leased(conn.cx.settings.lease)).await
}

/// Waits until no other handler of its mode runs, then counts the start.
pub(super) async fn count_exclusively<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<(), Retry> {
    let cx = conn.cx;
    group.permit = None;
    conn.release();
    let permit = cx
        .unless_stopped(cx.exclusive_among(group.handler.spec.mode).exclusive())
        .await;
    group.permit = Some(permit.ok_or(Retry::REQUEUE)?);
    write(conn, group, Start::Suspect).await?;
    Ok(())
}

async fn write<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    start: Start,
) -> Result<Start, Retry> {
    let (handler, member) = group.first();
    let mut session = conn.session().await?;
    let what = "counting the start";
    let attempts = handler.attempts;
    let must_wait = move |counted| start == Start::Ordinary && attempts.forbid_another(counted);
    let counting = session.record_start(&conn.cx.begin, member.key(handler), must_wait);
    let counted = with_timeout(STATEMENT_LIMIT, what, counting)
        .await
        .map_err(|error| {
            // The start may have been recorded anyway, and must be ended so that it is not mistaken for a crash.
            member.message.progress.has_open_start = !Db::is_known_rollback(&error);
            infrastructure(what, &error)
        })?;
    conn.keep(session);
    if counted.is_none() {
        member.message.progress.has_counts = true;
        return Ok(Start::Suspect);
    }
    member.message.progress.has_open_start = true;
    Ok(Start::Ordinary)
}

/// Removes the recorded start, because the process survived the pass. For a duplicate, removes all counts.
pub(in crate::process) async fn end<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    outcome: Outcome,
) {
    let (handler, member) = group.first();
    let outcome = member.outcome(outcome);
    let progress = &mut *member.message.progress;
    let is_duplicate = outcome == Ok(Finished::Duplicate);
    // The commit has removed the counts; a dead letter keeps them.
    if matches!(outcome, Ok(Finished::Processed | Finished::DeadLetter(_))) {
        progress.has_open_start = false;
    }
    if !(progress.has_open_start || (is_duplicate && progress.has_counts)) {
        return;
    }
    // Wait out an outage. The delivery may be revoked meanwhile, and no other process knows about the start.
    for _ in 0..MAX_END_TRIES {
        let Ok(mut session) = conn.session_despite_shutdown().await else {
            return;
        };
        let forgetting = session.forget_start(&conn.cx.begin, member.key(handler), is_duplicate);
        if statement("ending the start", forgetting).await.is_ok() {
            conn.keep(session);
            member.message.progress.has_open_start = false;
            return;
        }
    }
}
