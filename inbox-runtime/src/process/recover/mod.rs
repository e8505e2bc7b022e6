//! What becomes of messages whose transaction did not succeed: tried again, parked, or a dead letter.

mod attempt;
mod client;
mod dead_letter;
mod doubt;
mod failure;
mod park;
mod pause;
mod reclaim;
mod witness;

use std::time::Instant;

use inbox_core::Peer;

pub(super) use self::dead_letter::{other_payload, refuse};
use crate::db::{FailureText, FoundClaim, InboxDatabase};
use crate::model::{Outcome, Retry};
use crate::process::worker::{Abort, Barred, Group, Worker};

/// The outcome of a group that a step has aborted.
pub(super) async fn recover<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    abort: Abort<Db>,
) -> Outcome {
    worker.put_back_next();
    let (handler, member) = group.first();
    let has_client = member.job.peer() == Peer::Client;
    match abort {
        Abort::Retry(retry) => Err(retry),
        Abort::Failed(failure) => failure::failed(worker, group, &failure).await,
        Abort::UnknownCommit(error) => doubt::unknown_commit(worker, group, &error).await,
        Abort::Barred(why, session) if has_client => {
            worker.roll_back(*session).await;
            Err(client::barred(&mut member.job, &why))
        }
        Abort::Collision if has_client => Err(client::collision(&mut member.job)),
        Abort::Barred(Barred::DeadLetter, session) => {
            dead_letter::blocked(worker, handler, member, *session).await
        }
        Abort::Barred(Barred::Exhausted, session) => {
            dead_letter::exhausted(worker, handler, member, *session).await
        }
        Abort::Barred(Barred::Parked, session) => {
            park::parked_already(worker, handler, member, *session).await
        }
        Abort::Barred(Barred::Undecodable(text), session) => {
            dead_letter::undecodable(worker, handler, member, *session, &text).await
        }
        Abort::Collision => dead_letter::collision(worker, member).await,
    }
}

/// Goes on with a recovery from an earlier pass. `None`: the message may run.
pub(super) async fn resume<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Option<Outcome> {
    let (handler, member) = group.first();
    let job = &mut member.job;
    if job.in_doubt.is_some() {
        let resolving = async {
            let failure = FailureText::new("It was an earlier run, which did not succeed.");
            let session = worker.session().await?;
            match doubt::resolve(worker, group, session).await? {
                FoundClaim::Ours => Ok(doubt::report_committed(worker, group, &failure).await),
                _ => Err(Retry::ALONE),
            }
        };
        return Some(Box::pin(resolving).await);
    }
    if job.lost_connections > 0 {
        Box::pin(witness::call(worker)).await;
    }
    let delay = job
        .park_until
        .take()?
        .checked_duration_since(Instant::now())?;
    Some(Box::pin(park::park(worker, handler, member, delay)).await)
}
