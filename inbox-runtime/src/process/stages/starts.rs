//! A message that kills its process cannot count its failure, so a redelivery counts its start beforehand.
//!
//! A start that never ended makes the message a suspect, and so does its last attempt. A suspect runs exclusively: if
//! the process dies again, no neighbour is blamed. A redelivery is always alone in its group.

use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::InboxDatabase;
use crate::process::connection::Connection;
use crate::process::group::Group;
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::{infrastructure, statement};

/// After so many the next pass takes the open start as its own.
const MAX_END_TRIES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Ordinary,
    /// Not counted yet: that is for [`count_exclusively`].
    Suspect,
}

/// Counts the start of a redelivery, unless it is a suspect.
pub(super) async fn count<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<Start, Retry> {
    let (handler, member) = group.first();
    if !member.message.is_redelivered || member.message.history.has_open_start {
        return Ok(Start::Ordinary);
    }
    let below = Some(handler.spec.max_attempts.unwrap_or(u32::MAX));
    Box::pin(write(conn, group, below)).await
}

/// Waits until no other handler of its mode runs, then counts the start.
pub(super) async fn count_exclusively<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<(), Retry> {
    let cx = conn.cx;
    group.permit = None;
    conn.release().await;
    let permit = cx
        .unless_stopped(cx.exclusive_among(group.handler.spec.mode).exclusive())
        .await;
    group.permit = Some(permit.ok_or(Retry::Requeue)?);
    write(conn, group, None).await?;
    Ok(())
}

async fn write<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    below: Option<u32>,
) -> Result<Start, Retry> {
    let (handler, member) = group.first();
    let mut session = conn.session().await?;
    let what = "counting the start";
    let counting = session.record_start(&conn.cx.begin, handler.key(member.id), below);
    let counted = limited(STATEMENT_LIMIT, what, counting)
        .await
        .map_err(|error| {
            // It may be counted all the same, and must be ended: a network that flaps is no crash.
            member.message.history.has_open_start = !Db::is_known_rollback(&error);
            infrastructure(what, &error)
        })?;
    conn.keep(session);
    if counted.is_none() {
        member.message.history.has_counts = true;
        return Ok(Start::Suspect);
    }
    member.message.history.has_open_start = true;
    Ok(Start::Ordinary)
}

/// The process has survived the pass: its start no longer counts. Against a duplicate nothing counts any more.
pub(in crate::process) async fn end<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    outcome: Outcome,
) {
    let (handler, member) = group.first();
    let outcome = member.outcome(outcome);
    let history = &mut *member.message.history;
    let is_duplicate = outcome == Ok(Finished::Duplicate);
    // The commit has removed the counts; a dead letter keeps them.
    if matches!(outcome, Ok(Finished::Processed | Finished::DeadLetter(_))) {
        history.has_open_start = false;
    }
    if !(history.has_open_start || (is_duplicate && history.has_counts)) {
        return;
    }
    // This waits out an outage. The delivery may not survive that, and then nobody else knows of the start.
    for _ in 0..MAX_END_TRIES {
        let Ok(mut session) = conn.session_despite_shutdown().await else {
            return;
        };
        let forgetting = session.forget_start(&conn.cx.begin, handler.key(member.id), is_duplicate);
        if statement("ending the start", Box::pin(forgetting))
            .await
            .is_ok()
        {
            conn.keep(session);
            member.message.history.has_open_start = false;
            return;
        }
    }
}
