//! A delay that is too long for memory, and that the broker cannot grant, is waited in the database.

use std::time::{Duration, Instant};

use super::dead_letter;
use super::reclaim::{commit_without_claim, reclaim};
use crate::db::{InboxDatabase, Session, WaitingMessage};
use crate::model::{Finished, Outcome, Registered, Retry};
use crate::process::worker::{Barred, Member, Worker, report_collision, statement, storing};

/// Lets a message wait: at its broker or in memory, which `settle` sees to, or else parked.
pub(super) async fn wait<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    delay: Duration,
    why: Retry,
) -> Outcome {
    let fits_memory =
        delay <= worker.cx.settings.retry.max_delay_in_memory && delay < member.job.time_left();
    if fits_memory || member.job.broker_can_delay(delay, why) {
        return Err(why);
    }
    park(worker, handler, member, delay).await
}

/// Parks a message. If that fails, its next pass tries again in place of running the handler too early.
pub(super) async fn park<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    delay: Duration,
) -> Outcome {
    let outcome = store(worker, handler, member, delay).await;
    if outcome.is_err_and(|retry| retry != Retry::ALONE) {
        member.job.park_until = Instant::now().checked_add(delay);
    }
    outcome
}

async fn store<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
    delay: Duration,
) -> Outcome {
    let mut session = reclaim(worker, handler, member).await?;
    match member.stored_copy() {
        Some(Barred::DeadLetter) => {
            return dead_letter::blocked(worker, handler, member, session).await;
        }
        Some(_) => return parked_already(worker, handler, member, session).await,
        None => {}
    }
    let message = WaitingMessage {
        key: member.key(handler),
        source: &member.job.route.source,
        envelope: &member.job.envelope,
    };
    storing(
        worker.cx,
        &member.job,
        "parking the message",
        session.messages().park(&message, delay),
    )
    .await?;
    commit_without_claim(worker, session, message.key).await?;
    worker.cx.backlog.scheduled.notify_one();
    Ok(Finished::Parked)
}

/// A copy is parked and will be tried, so this delivery is not needed.
pub(super) async fn parked_already<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<Db>,
    mut session: Session<Db>,
) -> Outcome {
    let key = member.key(handler);
    let parked = statement(
        "reading the parked message",
        session.messages().open_payload(key),
    )
    .await?;
    worker.roll_back(session).await;
    if parked.is_some_and(|parked| parked != member.job.envelope.payload) {
        if worker.cx.settings.dead_letter_collisions {
            return dead_letter::collision(worker, member).await;
        }
        report_collision(&member.job, key, "waits for its next attempt");
    }
    Ok(Finished::Parked)
}
