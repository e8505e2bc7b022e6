//! The claim stage begins the transaction by inserting (consumer, message id). An existing row means a duplicate.
//!
//! A crash here rolls the claim back, and the redelivery claims it again.

use std::time::Instant;

use inbox_core::Isolation;

use super::skip::compare_duplicates;
use super::starts::{self, Start};
use crate::db::{AttemptCounts, Claim, InboxDatabase, Session};
use crate::observe::FailPoint;
use crate::process::connection::Connection;
use crate::process::failure::{Abort, Blocked};
use crate::process::group::{Group, Member};
use crate::process::outcome::Retry;
use crate::process::report::{guarded, statement};

/// Returns the open transaction. Every member that has a claim in it may be handled.
pub(in crate::process) async fn claim<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<Session<Db>, Abort<Db>> {
    wait_for_permit(conn, group).await?;
    let start = starts::count(conn, group).await?;
    let mut session = insert_claims(conn, group, start).await?;
    // A broker does not flag the copies that a rewind or a producer sends, so a first delivery may have a history.
    if group.claimed().any(Member::has_unread_history) {
        conn.roll_back(session).await;
        group.is_fresh = false;
        session = insert_claims(conn, group, start).await?;
    }
    if group.handler.spec.has_steps && Box::pin(is_in_a_call(conn, group, &mut session)).await? {
        conn.roll_back(session).await;
        return Err(Retry::IN_PROGRESS_ELSEWHERE.into());
    }
    // Claim first, so that other workers do not stop for a message that will not run anyway.
    if start == Start::Suspect && group.claimed().any(|member| member.blocked().is_none()) {
        conn.roll_back(session).await;
        Box::pin(starts::count_exclusively(conn, group)).await?;
        session = insert_claims(conn, group, start).await?;
    }
    if group.has_no_claim() {
        return Ok(session);
    }
    let first = group.first_message();
    if first.options.is_revocable_after_claim && first.is_revoked() {
        conn.roll_back(session).await;
        return Err(Retry::REQUEUE.into());
    }
    tracing::trace!("claimed");
    group.reach(conn.cx, FailPoint::AfterClaim);
    if group.is_single() {
        if let Some(blocked) = blocked(group) {
            return Err(Abort::Blocked(blocked, Box::new(session)));
        }
    } else if single_out_known(group) {
        conn.roll_back(session).await;
        return Err(Retry::REQUEUE.into());
    }
    compare_duplicates(conn.cx, group, &mut session).await?;
    hold_leases(group, &mut session).await?;
    record_rerun(group, &mut session).await?;
    Ok(session)
}

/// Makes the real claim after a handler's steps. The attempt has already begun, so limits and the shutdown are ignored.
pub(in crate::process) async fn claim_after_steps<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<Session<Db>, Abort<Db>> {
    if group.permit.is_none() {
        group.permit = Some(
            conn.cx
                .exclusive_among(group.handler.spec.mode)
                .shared()
                .await,
        );
    }
    let mut session = insert_claims(conn, group, Start::Ordinary).await?;
    group.reach(conn.cx, FailPoint::AfterClaim);
    if let Some(blocked) = group.members[0].blocked() {
        return Err(Abort::Blocked(blocked, Box::new(session)));
    }
    hold_leases(group, &mut session).await?;
    record_rerun(group, &mut session).await?;
    Ok(session)
}

/// Returns `true` if a copy holds a step's lease. It has no claim during a call, so its open start looks like a crash.
async fn is_in_a_call<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<bool, Retry> {
    let (handler, member) = group.first();
    if member.earlier().starts == 0 {
        return Ok(false);
    }
    let mut steps = session.steps(member.key(handler));
    statement("reading the steps", steps.is_leased(conn.cx.settings.lease)).await
}

/// Locks the leased rows instead of renewing them, because a snapshot transaction cannot update a row that was renewed.
///
/// A row below the watermark is locked too, because the purge keeps its claim only while it is unfinished.
async fn hold_leases<Db: InboxDatabase>(
    group: &Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Retry> {
    let has_snapshot = group.handler.spec.isolation != Isolation::ReadCommitted;
    let rows = group
        .claimed()
        .filter_map(|member| match member.is_below_watermark() {
            true => member.message.own_row(),
            false => member.message.stored_row().filter(|_| has_snapshot),
        });
    let leases: Vec<_> = rows.map(|row| row.lease).collect();
    for lease in leases {
        Box::pin(guarded(session.messages().hold(lease))).await?;
    }
    Ok(())
}

/// Writes a rerun's name to its claim. The claim remembers only the last rerun, so the lease must keep an earlier or a
/// canceled one from committing.
async fn record_rerun<Db: InboxDatabase>(
    group: &Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Retry> {
    let (member, message) = (&group.members[0], &group.members[0].message);
    let (Some(row), Some(won)) = (message.rerun_row(), member.won()) else {
        return Ok(());
    };
    Box::pin(guarded(session.messages().hold(row.lease))).await?;
    let claim = Claim::new(member.key(group.handler), message.content).for_rerun(message.rerun);
    Box::pin(statement(
        "recording the rerun",
        session.record_rerun(&claim, won.mark),
    ))
    .await
}

/// Waits while another message runs exclusively. Nothing starts after the shutdown, or for a revoked delivery.
async fn wait_for_permit<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<(), Retry> {
    let cx = conn.cx;
    let exclusive = cx.exclusive_among(group.handler.spec.mode);
    group.permit = group.permit.take().or_else(|| exclusive.try_shared());
    if group.permit.is_none() {
        // A single worker only waits briefly for the write permit, so it keeps its connection.
        if cx.concurrency.get() > 1 {
            Box::pin(conn.release()).await;
        }
        group.permit = cx.unless_stopped(exclusive.shared()).await;
    }
    if cx.stop.is_cancelled() || group.members[0].message.is_revoked() {
        if let Some((session, _)) = conn.claimed_ahead.take() {
            conn.roll_back(session).await;
        }
        return Err(Retry::REQUEUE);
    }
    group.started_at = Instant::now();
    Ok(())
}

async fn insert_claims<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    start: Start,
) -> Result<Session<Db>, Retry> {
    let claimed = match conn.claimed_ahead.take() {
        Some((session, results)) => conn.check_claims(session, results).await,
        None => {
            let mut claims = group.claims(conn.cx);
            if group.first_message().options.has_short_claim_timeout || start == Start::Suspect {
                claims.begin = &group.handler.begin_impatient;
            }
            conn.begin(&claims.as_claims()).await
        }
    };
    // Retry each alone. In halves, the others would repeatedly wait for the one that is in flight elsewhere.
    let (session, results) = claimed.map_err(|retry| {
        if group.is_single() {
            return retry;
        }
        if matches!(retry, Retry::IN_PROGRESS_ELSEWHERE) {
            group.handler.sharing.note_conflict(group.members.len());
        }
        Retry::ALONE
    })?;
    group.note_claims(results);
    Ok(session)
}

/// Returns the reason why a single message must not run. It is checked after the claim, so duplicates take precedence.
fn blocked<Db: InboxDatabase>(group: &mut Group<'_, Db>) -> Option<Blocked> {
    let (handler, member) = group.first();
    let is_exhausted = handler.attempts.forbid_another(member.earlier());
    member
        .blocked()
        .or(is_exhausted.then_some(Blocked::Exhausted))
}

/// Makes messages that are blocked or have earlier attempts run alone. Returns `true` if there were any.
fn single_out_known<Db: InboxDatabase>(group: &mut Group<'_, Db>) -> bool {
    let mut found = false;
    for member in &mut group.members {
        if let Some(won) = member.won()
            && (member.blocked().is_some() || won.counted != AttemptCounts::default())
        {
            member.leave(Retry::ALONE);
            found = true;
        }
    }
    found
}
