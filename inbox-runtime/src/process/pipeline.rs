//! The stages that every message passes: claim, handle, fence, commit.
//!
//! Messages pass them in groups, with one transaction per group. A single message is a group of one. If the process
//! dies at any await, the transaction is committed or rolled back as a whole, and the claim of the redelivery shows
//! which.

use std::panic::AssertUnwindSafe;
use std::pin::pin;

use futures_util::FutureExt as _;
use tracing::Instrument as _;

use super::connection::Connection;
use super::failure::Abort;
use super::group::{Group, Lookahead, Outcomes};
use super::outcome::{Cause, Finished, Retry};
use super::recover::{Excuse, recover, resume};
use super::report::statement;
use super::stages::{after_steps, claim, commit, fence, handle, probe, skip, starts};
use super::steps::run_steps;
use super::{blocking, error_type};
use crate::backoff;
use crate::db::{InboxDatabase, Session};
use crate::log_limit::log_limited;
use crate::observe::record_error;

/// Runs one transaction. This is the only way for a message to become "processed".
async fn transact<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    lookahead: &mut dyn Lookahead,
) -> Result<Finished, Abort<Db>> {
    if group.handler.spec.has_steps {
        return transact_with_steps(conn, group, lookahead).boxed().await;
    }
    let mut session = claim(conn, group).await?;
    if group.has_no_claim() {
        return skip(conn, group, session, lookahead).await;
    }
    refresh_if_needed(group, &mut session).await?;
    let session = handle(conn, group, session).await?;
    let fence = fence(group, &session);
    commit(conn, group, session, fence, lookahead).await
}

/// Claims after the handler's steps, because they must not hold a transaction.
///
/// No handler code may run for a message that its claim would stop. Unless the message is new to every table, a trial
/// claim therefore comes first, and is rolled back.
async fn transact_with_steps<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    lookahead: &mut dyn Lookahead,
) -> Result<Finished, Abort<Db>> {
    if !probe(conn, group).await? {
        let session = claim(conn, group).boxed().await?;
        if group.has_no_claim() {
            return skip(conn, group, session, lookahead).boxed().await;
        }
        conn.roll_back(session).await;
    }
    let suspended = run_steps(conn, group).boxed().await?;
    let _share = conn
        .wait_for_share(group.handler.session_share.as_deref())
        .await;
    let mut session = after_steps::claim(conn, group).await?;
    if group.has_no_claim() {
        return skip(conn, group, session, lookahead).await;
    }
    refresh_if_needed(group, &mut session).await?;
    let session = after_steps::handle(conn, group, session, suspended).await?;
    let fence = fence(group, &session);
    commit(conn, group, session, fence, lookahead).await
}

/// Drops the session's cached state for a message that it may have failed, so that another failure is the message's.
async fn refresh_if_needed<Db: InboxDatabase>(
    group: &Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Retry> {
    if group.first_message().progress.needs_fresh_session {
        statement("clearing the cached statements", session.clear_cache()).await?;
    }
    Ok(())
}

/// Makes one pass over a group, and returns an outcome for each message, in order.
///
/// Not cancel safe, because BEGIN and COMMIT must not be interrupted. Callers run it in a task that is never aborted.
pub(crate) async fn process<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    mut group: Group<'_, Db>,
    lookahead: &mut dyn Lookahead,
    excuse: Excuse<'_>,
) -> Outcomes {
    let (span, mut error) = (group.span(conn.cx), None);
    // The messages of a group that loses its leases run alone next time.
    let is_watched = group.is_single() && group.first_message().origin.row().is_some();
    let lease = is_watched.then_some(conn.cx.settings.lease);
    for tracked in group
        .members
        .iter()
        .flat_map(|it| &it.message.progress.tracked)
    {
        tracked.record_run(group.handler.spec.timeout);
    }
    let pass = async {
        let outcome = 'outcome: {
            if let Some(outcome) = resume(conn, &mut group).await {
                break 'outcome outcome;
            }
            let (ended, has_blocked) =
                blocking::watch(lease, pin!(transact(conn, &mut group, lookahead))).await;
            let abort = match ended {
                Ok(finished) => break 'outcome Ok(finished),
                Err(abort) => abort,
            };
            if let Abort::Failed(failure) = &abort {
                error = error_type::of_failure(failure);
            }
            if let Some(text) = abort.error() {
                let only = group.members.first().filter(|_| group.members.len() == 1);
                let activity = &group.handler.counters.activity;
                activity.record_error(text.as_str(), only.map(|it| it.id.stored()));
            }
            // Recovery can take long, and other workers could run the next group meanwhile.
            conn.claimed_ahead = None;
            lookahead.cancel();
            let outcome = recover(conn, &mut group, abort, excuse).boxed().await;
            if has_blocked && outcome.is_err_and(|it| !matches!(it.cause, Cause::Failed { .. })) {
                // If this fails, the next run that blocks is counted.
                let _ = blocking::count_if_lost(conn, &mut group).boxed().await;
            }
            outcome
        };
        starts::end(conn, &mut group, outcome).await;
        outcome
    };
    // A bug in the inbox must not lose the caller's deliveries. A handler's panic is caught in `handle`.
    let outcome = AssertUnwindSafe(pass.instrument(span.clone()))
        .catch_unwind()
        .await;
    let outcome = outcome.unwrap_or_else(|_| {
        log_limited!(
            error,
            (),
            "the delivery path panicked; the messages will be retried"
        );
        conn.claimed_ahead = None;
        lookahead.cancel();
        let tries = group.members[0].message.progress.uncounted_tries;
        let delay = backoff::misconfigured(tries.saturating_add(1));
        Err(Retry::INFRASTRUCTURE.after(delay))
    });
    record_error(&span, error.or(error_type::of_outcome(outcome)));
    group.finish(outcome)
}
