//! Step 2, claim: begins the transaction by inserting (consumer, message id). A row that exists means "duplicate".
//!
//! A crash here rolls the claim back, and the redelivery claims anew.

use std::time::Instant;

use inbox_core::{Isolation, Peer};

use super::skip::compare_duplicates;
use super::starts::{self, Start};
use crate::db::{Counted, InboxDatabase, Session};
use crate::model::Retry;
use crate::observe::Step;
use crate::process::worker::{Abort, Barred, Group, Worker, guarded, statement};

/// Returns the open transaction. Every member that has a claim in it may be handled.
pub(crate) async fn claim<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<Session<Db>, Abort<Db>> {
    // No ack to a broker waits for a stored handler, which may be slow.
    if group.handler.spec.is_stored() && worker.claimed_ahead.is_none() {
        worker.flush().await;
    }
    wait_for_permit(worker, group).await?;
    let start = starts::count(worker, group).await?;
    let mut session = insert_claims(worker, group, start).await?;
    if group.handler.spec.has_steps && Box::pin(is_in_a_call(worker, group, &mut session)).await? {
        worker.roll_back(session).await;
        return Err(Retry::InProgressElsewhere.into());
    }
    // The claim comes first: other workers do not stop for a message that will not run anyway.
    if start == Start::Suspect && group.claimed().any(|member| member.stored_copy().is_none()) {
        worker.roll_back(session).await;
        Box::pin(starts::count_exclusively(worker, group)).await?;
        session = insert_claims(worker, group, start).await?;
    }
    if group.has_no_claim() {
        return Ok(session);
    }
    // The claim may have waited out an outage. A client that has left by then may have paid another way.
    let first = &group.members[0].job;
    if first.peer() == Peer::Client && first.is_revoked() {
        worker.roll_back(session).await;
        return Err(Retry::Requeue.into());
    }
    tracing::trace!("claimed");
    group.reach(worker.cx, Step::AfterClaim);
    if group.is_single() {
        if let Some(barred) = barred(group) {
            return Err(Abort::Barred(barred, Box::new(session)));
        }
    } else if single_out_known(group) {
        worker.roll_back(session).await;
        return Err(Retry::Requeue.into());
    }
    compare_duplicates(worker.cx, group, &mut session).await?;
    hold_leases(group, &mut session).await?;
    Ok(session)
}

/// The claim that counts, for a handler whose steps are done. That attempt has begun, so no limit and no shutdown stops it.
pub(crate) async fn claim_behind_steps<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<Session<Db>, Abort<Db>> {
    if group.permit.is_none() {
        group.permit = Some(
            worker
                .cx
                .exclusive_among(group.handler.spec.mode)
                .shared()
                .await,
        );
    }
    let mut session = insert_claims(worker, group, Start::Ordinary).await?;
    group.reach(worker.cx, Step::AfterClaim);
    if let Some(barred) = group.members[0].stored_copy() {
        return Err(Abort::Barred(barred, Box::new(session)));
    }
    hold_leases(group, &mut session).await?;
    Ok(session)
}

/// A copy holds no claim during a call, and its open start looks like a crash. The lease of its step tells.
async fn is_in_a_call<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    session: &mut Session<Db>,
) -> Result<bool, Retry> {
    let (handler, member) = group.first();
    if member.earlier().starts == 0 {
        return Ok(false);
    }
    let mut steps = session.steps(member.key(handler));
    statement(
        "reading the steps",
        steps.is_leased(worker.cx.settings.lease),
    )
    .await
}

/// A transaction with a snapshot cannot change a row that was renewed since. Its lock takes the place of renewals.
async fn hold_leases<Db: InboxDatabase>(
    group: &Group<Db>,
    session: &mut Session<Db>,
) -> Result<(), Retry> {
    if group.handler.spec.isolation == Isolation::ReadCommitted {
        return Ok(());
    }
    let leases: Vec<_> = group.kept_rows().map(|row| row.lease).collect();
    for lease in leases {
        Box::pin(guarded(session.messages().hold(lease))).await?;
    }
    Ok(())
}

/// Waits while another message runs exclusively. Nothing starts after the shutdown, or for a void delivery.
async fn wait_for_permit<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<(), Retry> {
    let cx = worker.cx;
    let exclusive = cx.exclusive_among(group.handler.spec.mode);
    group.permit = group.permit.take().or_else(|| exclusive.try_shared());
    if group.permit.is_none() {
        // The only worker waits for no other handler, just for a turn to write.
        if cx.concurrency.get() > 1 {
            Box::pin(worker.rest()).await;
        }
        group.permit = cx.unless_stopped(exclusive.shared()).await;
    }
    if cx.stop.is_cancelled() || group.members[0].job.is_revoked() {
        if let Some((session, _)) = worker.claimed_ahead.take() {
            worker.roll_back(session).await;
        }
        return Err(Retry::Requeue);
    }
    group.begun = Instant::now();
    Ok(())
}

async fn insert_claims<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    start: Start,
) -> Result<Session<Db>, Retry> {
    let claimed = match worker.claimed_ahead.take() {
        Some((session, answers)) => worker.check_claims(session, answers).await,
        None => {
            // A client hears at once that a copy is in work. The lock of a single writer says nothing of copies.
            let is_awaited =
                group.members[0].job.peer() == Peer::Client && Db::MAX_CONCURRENCY != Some(1);
            let begin = if is_awaited || start == Start::Suspect {
                &group.handler.begin_impatient
            } else {
                &group.handler.begin
            };
            let claims = group.claims(worker.cx);
            worker.begin(begin, &claims).await
        }
    };
    // Each alone: in halves, the others would wait again and again for the one whose copy is in work elsewhere.
    let (session, answers) = claimed.map_err(|retry| {
        if group.is_single() {
            retry
        } else {
            Retry::ALONE
        }
    })?;
    group.note_claims(answers);
    Ok(session)
}

/// What keeps a single message from its handler. Asked behind the claim, so that "duplicate" beats every limit.
fn barred<Db: InboxDatabase>(group: &mut Group<Db>) -> Option<Barred> {
    let (handler, member) = group.first();
    let is_exhausted =
        handler.attempts.forbid_another(member.earlier()) && !handler.counters.refusals.is_paused();
    member
        .stored_copy()
        .or(is_exhausted.then_some(Barred::Exhausted))
}

/// Sends messages that have a past in the database off alone. Returns whether there were any.
fn single_out_known<Db: InboxDatabase>(group: &mut Group<Db>) -> bool {
    let mut found = false;
    for member in &mut group.members {
        if let Some(won) = member.won()
            && (member.stored_copy().is_some() || won.counted != Counted::default())
        {
            member.leave(Retry::ALONE);
            found = true;
        }
    }
    found
}
