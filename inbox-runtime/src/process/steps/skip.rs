//! Duplicates are skipped, after a look at the claim that exists: is it there, and is it of the same payload?

use inbox_core::{PayloadHash, Peer};

use super::ahead::{NextClaims, hand_over, look_ahead};
use super::answer;
use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::{ClaimKey, Existing, InboxDatabase, Session};
use crate::model::{Context, Finished, Retry};
use crate::process::worker::{Abort, Group, Worker, infrastructure, report_collision, statement};

const READING: &str = "reading the payload hash";

/// Ends a transaction whose messages are all duplicates.
pub(crate) async fn skip<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    mut session: Session<Db>,
) -> Result<Finished, Abort<Db>> {
    // The dead letter of a collision would need the session.
    if !worker.cx.settings.dead_letter_collisions {
        look_ahead(worker, group);
    }
    let skipped = {
        let (keys, next) = (duplicates(group), NextClaims::of(worker));
        let limit = STATEMENT_LIMIT + next.timeout;
        limited(limit, READING, session.skip(&keys, next.claims().as_ref())).await
    };
    let (existing, answers) = skipped.map_err(|error| infrastructure(READING, &error))?;
    hand_over(worker, session, answers);
    // The original may not be durable yet. A job that is not fresh may go on to another session, so it cannot wait.
    worker.unacked.note_unflushed();
    if !group.is_fresh && !worker.flush().await {
        return Err(Retry::Infrastructure(None).into());
    }
    compare(worker.cx, group, existing)?;
    if group.members[0].job.peer() == Peer::Client {
        Box::pin(answer::recall(worker, group)).await?;
    }
    Ok(Finished::Duplicate)
}

/// Looks at the duplicates among new messages, before a handler can change the session.
pub(super) async fn compare_duplicates<Db: InboxDatabase>(
    cx: &Context<Db>,
    group: &mut Group<Db>,
    session: &mut Session<Db>,
) -> Result<(), Abort<Db>> {
    let keys = duplicates(group);
    if keys.is_empty() {
        return Ok(());
    }
    let existing = statement(READING, session.existing(&keys)).await;
    compare(cx, group, existing.map_err(|_| Retry::ALONE)?)
}

fn duplicates<Db: InboxDatabase>(group: &Group<Db>) -> Vec<ClaimKey<'_>> {
    let duplicates = group.members.iter().filter(|member| member.is_duplicate());
    duplicates
        .map(|member| member.key(&group.handler))
        .collect()
}

/// Members that must not be acked as duplicates leave the group.
fn compare<Db: InboxDatabase>(
    cx: &Context<Db>,
    group: &mut Group<Db>,
    existing: Vec<Existing>,
) -> Result<(), Abort<Db>> {
    let is_single = group.is_single();
    let mut existing = existing.into_iter();
    for member in group
        .members
        .iter_mut()
        .filter(|member| member.is_duplicate())
    {
        let key = member.key(&group.handler);
        let Some(Existing::Claim { payload_hash, age }) = existing.next() else {
            tracing::warn!(
                consumer = key.consumer,
                message_id = key.message_id,
                "the claim was neither made nor is it there (a purge, or a trigger on the table?); trying again"
            );
            member.leave(Retry::Infrastructure(None));
            continue;
        };
        let meters = &group.handler.counters.meters;
        meters.note_duplicate(age, cx.settings.retention.processed);
        if !PayloadHash::of(&member.job.envelope.payload).contradicts(payload_hash.as_deref()) {
            continue;
        }
        if !cx.settings.dead_letter_collisions && member.job.peer() != Peer::Client {
            report_collision(&member.job, key, "was processed before");
        } else if is_single {
            return Err(Abort::Collision);
        } else {
            member.leave(Retry::ALONE);
        }
    }
    Ok(())
}
