//! Takes a process's requests for one rate limit to the database.
//!
//! All processes lock the same row, so a transaction for each permit would cap the rate at a few hundred calls a second.
//! The requests that arrive during one transaction therefore share the next.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use inbox_core::HandlerError;

use crate::context::{LimitReply, LimitRequest, Next, Queued, RateLimit, Turn};
use crate::db::{InboxDatabase, Session};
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

/// Throttles the limit named `limit` in all processes. If that fails, the service's next refusal tries again.
pub(in crate::process) async fn throttle<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    consumer: &'static str,
    limit: &str,
    time: Duration,
) {
    if let Ok(limit) = conn.cx.rate_limits.get(limit) {
        let request = LimitRequest::Throttle(consumer, time.min(HandlerError::MAX_DELAY));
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
    let steps = Vec::from_iter(requests().filter_map(|(number, request)| match request {
        LimitRequest::Take(_, step) => Some((number, step.as_ref()?)),
        LimitRequest::Throttle(..) => None,
    }));
    let without_call = session.steps_without_call(&steps, lease).await?;
    let mut rows = session.rate_limits();
    let (mut permits, database_time) = rows.lock(&limit.name).await?;
    let now = Instant::now();
    rows.check_queue(&mut permits, limit.interval).await?;
    let replies = Vec::from_iter(requests().map(|(number, request)| match request {
        LimitRequest::Take(..) if without_call.contains(&number) => None,
        LimitRequest::Take(request, _) => Some((permits.take(limit.interval, *request), now)),
        LimitRequest::Throttle(consumer, time) => {
            permits.throttle(consumer, *time);
            None
        }
    }));
    rows.write(&limit.name, &permits, database_time).await?;
    Ok(replies)
}
