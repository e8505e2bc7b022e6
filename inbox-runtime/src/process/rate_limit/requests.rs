//! Takes a process's requests for one rate limit to the database.
//!
//! All processes lock the same row, so a transaction for each permit would cap the rate at a few hundred calls a second.
//! The requests that arrive during one transaction therefore share the next.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use inbox_core::HandlerError;

use crate::context::{LimitReply, LimitRequest, LimitRequestKind, Next, Queued, RateLimit, Turn};
use crate::db::{
    Bucket, ClaimKey, Grant, InboxDatabase, LockedLimit, QueuedMessage, Session, TURNS_AHEAD,
};
use crate::process::connection::Connection;
use crate::process::outcome::Retry;
use crate::process::report::statement;

/// Sends a request, and returns without a session. Not cancel safe, because it may be committing for other tasks.
pub(in crate::process) async fn send<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    limit: &RateLimit,
    request: LimitRequest,
) -> Result<LimitReply, Retry> {
    let mut pending = limit.writer.push(request);
    loop {
        conn.release();
        match pending.next().await {
            Next::Reply(reply) => return reply.ok_or(Retry::INFRASTRUCTURE),
            // A failure is logged, and reaches every request as a dropped sender.
            Next::Write(turn) => _ = write(conn, limit, turn).boxed().await,
        }
    }
}

/// Holds a `key` of the limit named `limit` in all processes, because a call of this `message` was refused. If that
/// fails, the service's next refusal tries again.
pub(in crate::process) async fn throttle<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    (consumer, message): (&'static str, ClaimKey<'_>),
    (limit, key): (&str, Option<&str>),
    time: Duration,
) {
    if let Ok(limit) = conn.cx.rate_limits.get(limit) {
        let request = LimitRequest {
            bucket: Bucket::new(&limit.name, key),
            message: QueuedMessage::new(message, consumer, Duration::ZERO),
            kind: LimitRequestKind::Throttle {
                time: time.min(HandlerError::MAX_DELAY),
                may_queue: !conn.is_direct(),
            },
        };
        let _ = send(conn, limit, request).await;
    }
}

/// Answers the oldest requests in one transaction.
async fn write<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    limit: &RateLimit,
    turn: Turn<'_, LimitRequest, LimitReply>,
) -> Result<(), Retry> {
    let (cx, session) = (conn.cx, conn.step_session().await);
    let requests = turn.take();
    let mut session = session?;
    statement("BEGIN", session.begin(&cx.begin)).await?;
    let deciding = decide(&mut session, limit, &requests, cx.settings.lease);
    let replies = statement("taking a permit of a rate limit", deciding).await?;
    conn.commit(session).await?;
    for ((_, sender), reply) in requests.into_iter().zip(replies) {
        let _ = sender.send(reply);
    }
    Ok(())
}

async fn decide<Db: InboxDatabase>(
    session: &mut Session<Db>,
    limit: &RateLimit,
    requests: &[Queued<LimitRequest, LimitReply>],
    lease: Duration,
) -> sqlx::Result<Vec<LimitReply>> {
    let requests = || requests.iter().map(|(request, _)| request).enumerate();
    let steps = Vec::from_iter(
        requests().filter_map(|(number, request)| match &request.kind {
            LimitRequestKind::Take(_, step) => Some((number, step.as_ref()?)),
            LimitRequestKind::Throttle { .. } => None,
        }),
    );
    let without_call = session.steps_without_call(&steps, lease).await?;
    let (mut rows, buckets) = (
        session.limits(),
        Vec::from_iter(requests().map(|(_, it)| &it.bucket)),
    );
    let mut locked = rows
        .lock(&limit.name, Some(limit.rate.interval()), &buckets)
        .await?;
    let (now, mut replies) = (Instant::now(), Vec::new());
    for (number, request) in requests() {
        let grant = (!without_call.contains(&number)).then(|| answer(&mut locked, request));
        replies.push(grant.flatten().zip(Some(now)));
    }
    rows.write(locked).await.and(Ok(replies))
}

fn answer<'a>(locked: &mut LockedLimit<'a>, request: &'a LimitRequest) -> Option<Grant> {
    let LimitRequest {
        bucket,
        message,
        kind,
    } = request;
    let permits = locked.permits(bucket);
    let grant = match *kind {
        LimitRequestKind::Take(request, _) => permits.take(&request),
        LimitRequestKind::Throttle { time, may_queue } => {
            // In the queue, the message runs again if an operator ends the hold early.
            let is_queued =
                permits.throttle(message.hash(), time) && may_queue && time > TURNS_AHEAD;
            Grant::Queued(is_queued.then(|| permits.queue(message.consumer, time))?)
        }
    };
    if let Grant::Queued(delay) = grant {
        locked.queue(bucket, message, delay);
    }
    Some(grant)
}
