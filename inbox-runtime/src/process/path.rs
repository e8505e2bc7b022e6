//! The way of every message: identify, claim, handle, fence, commit, settle.
//!
//! Messages take it in groups, one transaction for each; a single message is a group of one. A worker is never dropped,
//! for the shutdown waits for it. If the process dies at any await, the transaction is committed or rolled back as a
//! whole, nothing uncommitted was acked, and the claim of the redelivery finds out which it was.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tracing::Instrument as _;

use super::outside::call_outside;
use super::recover::{recover, refuse, resume};
use super::steps::{
    Work, claim, claim_behind_steps, commit, fence, handle, identify, settle, skip, starts,
};
use super::worker::{Abort, Group, Jobs, Worker};
use crate::db::InboxDatabase;
use crate::model::{Context, Finished, Retry};
use crate::wait::backoff;

/// Works until the shutdown. Returns how many handlers it cut off.
pub(crate) async fn run_worker<Db: InboxDatabase>(cx: Arc<Context<Db>>, number: usize) -> usize {
    let worker = &mut Worker::new(&cx, number);
    while let Some(work) = identify(worker).await {
        let jobs = match work {
            Work::Group(group) => process(worker, group).await,
            Work::Refused(job, why) => refuse(worker, job, why).await,
            Work::NotDue(job) => Jobs::from_buf([job]),
        };
        settle(worker, jobs).await;
    }
    worker.rest().await;
    worker.cut_off
}

/// One transaction: the only way to "processed".
async fn transact<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<Finished, Abort<Db>> {
    let (mut session, mut begun) = (claim(worker, group).await?, None);
    // For a handler with steps that claim was only a look. Its calls come between two transactions.
    if group.handler.spec.has_steps && !group.has_no_claim() {
        begun = Some(Box::pin(call_outside(worker, group, session)).await?);
        session = Box::pin(claim_behind_steps(worker, group)).await?;
    }
    if group.has_no_claim() {
        return skip(worker, group, session).await;
    }
    let session = handle(worker, group, session, begun).await?;
    let fence = fence(group, &session);
    commit(worker, group, session, fence).await
}

/// Gives every message of a group an outcome, whatever becomes of the transaction.
async fn process<Db: InboxDatabase>(worker: &mut Worker<'_, Db>, mut group: Group<Db>) -> Jobs<Db> {
    let span = group.span(worker.cx);
    let pass = async {
        let outcome = match resume(worker, &mut group).await {
            Some(outcome) => outcome,
            None => match transact(worker, &mut group).await {
                Ok(finished) => Ok(finished),
                Err(abort) => Box::pin(recover(worker, &mut group, abort)).await,
            },
        };
        starts::end(worker, &mut group, outcome).await;
        outcome
    };
    // A bug of ours must not cost the worker and its deliveries. A handler's panic is caught in `handle`.
    let outcome = AssertUnwindSafe(pass.instrument(span)).catch_unwind().await;
    let outcome = outcome.unwrap_or_else(|_| {
        tracing::error!("the delivery path panicked; the messages are tried again");
        worker.put_back_next();
        let tries = group.members[0].job.uncounted_tries.saturating_add(1);
        Err(Retry::Infrastructure(Some(backoff::misconfigured(tries))))
    });
    worker.witness = None;
    group.finish(outcome)
}
