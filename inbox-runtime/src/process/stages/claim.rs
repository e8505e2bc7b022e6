//! The claim stage begins the transaction by inserting (consumer, message id). An existing row means a duplicate.
//!
//! A crash here rolls the claim back, and the redelivery claims it again.

use std::time::Instant;

use futures_util::FutureExt as _;

use super::leases;
use super::skip::compare_duplicates;
use super::starts::{self, Start};
use crate::db::{AttemptCounts, Begin, Head, InboxDatabase, Session};
use crate::observe::FailPoint;
use crate::process::connection::Connection;
use crate::process::failure::{Abort, Blocked};
use crate::process::group::{Group, Member};
use crate::process::outcome::Retry;
use crate::process::{after_commit, blocking};

/// Returns the open transaction. Every member that has a claim in it may be handled.
pub(in crate::process) async fn claim<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<Session<Db>, Abort<Db>> {
    wait_for_permit(conn, group).await?;
    let start = starts::count(conn, group).await?;
    let mut session = insert_first(conn, group, start).await?;
    if start == Start::Suspect || group.claimed().any(Member::may_have_run) {
        session = check_earlier_runs(conn, group, session, start)
            .boxed()
            .await?;
    }
    if isolate_duplicates_among_followers(group) {
        conn.roll_back(session).await;
        return Err(Retry::REQUEUE.into());
    }
    if group.has_no_claim() {
        return Ok(session);
    }
    // The claim may have waited out an outage, or for other suspects.
    if group.is_withdrawn() {
        conn.roll_back(session).await;
        return Err(Retry::REQUEUE.into());
    }
    tracing::trace!("claimed");
    group.reach(conn.cx, FailPoint::AfterClaim);
    if group.is_single() {
        if let Some(blocked) = blocked(group, &mut session).await? {
            return Err(Abort::Blocked(blocked, Box::new(session)));
        }
    } else if isolate_retried(group) {
        conn.roll_back(session).await;
        return Err(Retry::REQUEUE.into());
    }
    compare_duplicates(conn.cx, group, &mut session).await?;
    leases::lock(group, &mut session).await?;
    leases::record_rerun(group, &mut session).await?;
    Ok(session)
}

/// Waits while another message runs exclusively, or all sessions are in use. Nothing starts after the shutdown, or for
/// a withdrawn group.
pub(super) async fn wait_for_permit<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<(), Retry> {
    let cx = conn.cx;
    after_commit::wait_for_room(conn, group.handler).await;
    let exclusive = cx.exclusive_among(group.handler.spec.mode);
    group.permit = group.permit.take().or_else(|| exclusive.try_shared());
    if group.permit.is_none() {
        conn.release();
        group.permit = cx.unless_stopped(exclusive.shared()).await;
    }
    conn.admit(&group.handler.turnstiles).await?;
    if cx.stop.is_cancelled() || group.is_withdrawn() {
        if let Some((session, _)) = conn.claimed_ahead.take() {
            conn.roll_back(session).await;
        }
        return Err(Retry::REQUEUE);
    }
    group.started_at = Instant::now();
    Ok(())
}

fn insert_first<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    start: Start,
) -> impl Future<Output = Result<Session<Db>, Retry>> {
    let begin = match start == Start::Suspect {
        true => &group.handler.begin_short_timeout,
        false => &group.handler.begin_first,
    };
    insert_claims(conn, group, begin)
}

pub(super) async fn insert_claims<'a, Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'a, Db>,
    begin: &'a Begin,
) -> Result<Session<Db>, Retry> {
    let claimed = match conn.claimed_ahead.take() {
        Some((session, results)) => conn.check_claims(session, results).await,
        None => {
            let mut claims = group.claims(conn.cx);
            claims.begin = begin;
            conn.begin(&claims.as_claims()).await
        }
    };
    let (session, results) = claimed.map_err(|retry| split_unclaimed(group, retry))?;
    group.record_claims(results);
    Ok(session)
}

/// Repeats the claims of messages that may have run before: with their full history, and exclusively for a suspect.
async fn check_earlier_runs<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    mut session: Session<Db>,
    start: Start,
) -> Result<Session<Db>, Retry> {
    // A broker does not flag the copies that a rewind or a producer sends, so a first delivery may have a history.
    if group.claimed().any(Member::has_unread_history) {
        conn.roll_back(session).await;
        group.is_fresh = false;
        session = insert_first(conn, group, start).await?;
    }
    if starts::has_step_lease(conn, group, &mut session).await? {
        conn.roll_back(session).await;
        return Err(Retry::IN_PROGRESS_ELSEWHERE);
    }
    // Claim first, so that other workers do not stop for a message that will not run anyway.
    if start == Start::Suspect && group.claimed().any(|member| member.blocked().is_none()) {
        conn.roll_back(session).await;
        starts::count_exclusively(conn, group).boxed().await?;
        session = insert_first(conn, group, start).await?;
    }
    Ok(session)
}

/// Returns the reason why a single message must not run. It is checked after the claim, so duplicates take precedence.
async fn blocked<Db: InboxDatabase>(
    group: &mut Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<Option<Blocked>, Retry> {
    let (handler, member) = group.first();
    let is_exhausted = handler.attempts.forbid_another(member.earlier())
        || blocking::is_exhausted(handler, member, session).await?;
    Ok(member
        .blocked()
        .or(is_exhausted.then_some(Blocked::Exhausted)))
}

/// Takes the duplicates out of a group that has followers. Returns `true` if there were any.
///
/// The row of a duplicate ends only after the transaction, but a key's rows must end in order.
fn isolate_duplicates_among_followers<Db: InboxDatabase>(group: &mut Group<'_, Db>) -> bool {
    let mut found = false;
    if group
        .members
        .iter()
        .any(|it| it.message.origin.is_follower())
    {
        for member in group.members.iter_mut().filter(|it| it.is_duplicate()) {
            member.leave(Retry::ALONE);
            found = true;
        }
    }
    found
}

/// Takes messages that are blocked or have earlier attempts out of their group. Returns `true` if there were any.
fn isolate_retried<Db: InboxDatabase>(group: &mut Group<'_, Db>) -> bool {
    let mut found = false;
    for member in &mut group.members {
        if let Some(won) = member.won()
            && (member.blocked().is_some() || won.counted != AttemptCounts::default())
        {
            member.leave(match member.blocked() {
                Some(Blocked::Behind(Head::Failed)) => Retry::BEHIND,
                _ => Retry::ALONE,
            });
            found = true;
        }
    }
    found
}

/// Makes the members of a group whose claims failed run alone. In halves, the others would repeatedly wait for one that
/// is in flight elsewhere.
fn split_unclaimed<Db: InboxDatabase>(group: &Group<'_, Db>, retry: Retry) -> Retry {
    if group.is_single() {
        return retry;
    }
    if retry == Retry::IN_PROGRESS_ELSEWHERE {
        group.handler.sharing.record_conflict(group.members.len());
    }
    Retry::ALONE
}
