//! Takes the probes, leases and results of steps to the database. Those of different messages share a transaction.
//!
//! A group of writes hardly waits for a lock. If the server rejects it, each of its tasks repeats its own request alone
//! and with the usual timeout, so a locked or failing row affects only its message.
//!
//! Nothing here is cancel safe, because a task may be answering the requests of others.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;

use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::context::{Context, Next, Queued, Turn, WriteFailed, Written};
use crate::db::{
    Begin, FailureText, InboxDatabase, Probe, Session, StepGroup, StepState, StepWrite,
    is_locked_out, is_rejected,
};
use crate::process::connection::Connection;
use crate::process::report::infrastructure;

/// A larger result is stored alone, which keeps a group below the smallest usual `max_allowed_packet`.
const MAX_SHARED_RESULT: usize = 8 << 10;

const GROUP_LOCK_TIMEOUT: Duration = Duration::from_millis(50);

const PROBING: &str = "looking for a message's rows";
const WRITING: &str = "leasing a step or storing its result";

const NO_SESSION: WriteFailed = WriteFailed {
    may_have_committed: false,
    is_locked_out: false,
};

/// Returns `true` if no table has a row for the message. Returns `false` if that could not be found out.
pub(in crate::process) async fn is_new<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    probe: Probe,
) -> bool {
    let cx = conn.cx;
    let mut pending = cx.steps.probes.push(probe);
    loop {
        conn.release();
        // The message has not begun, so it must not keep the shutdown waiting.
        match cx.unless_stopped(pending.next()).await {
            Some(Next::Write(turn)) => _ = probe_group(conn, turn).boxed().await,
            Some(Next::Reply(is_new)) => return is_new == Some(true),
            None => return false,
        }
    }
}

/// Answers the oldest probes. After a failure, their trial claims report it.
async fn probe_group<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    turn: Turn<'_, Probe, bool>,
) -> Option<()> {
    let cx = conn.cx;
    let session = cx.unless_stopped(conn.step_session()).await?;
    let (probes, senders): (Vec<_>, Vec<_>) = turn.take().into_iter().unzip();
    let mut session = session.ok()?;
    if !probes.is_empty() {
        let limit = cx.settings.claim_timeout + STATEMENT_LIMIT;
        let are_new = with_timeout(limit, PROBING, session.find_new(&cx.begin, &probes)).await;
        for (sender, is_new) in senders.into_iter().zip(are_new.ok()?) {
            let _ = sender.send(is_new);
        }
    }
    conn.keep(session);
    Some(())
}

/// Commits the lease of a step, or its result.
pub(super) async fn write<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    write: &Arc<StepWrite>,
) -> Result<StepState, WriteFailed> {
    let shared = match write.result_size() <= MAX_SHARED_RESULT {
        true => write_shared(conn, write).await,
        false => None,
    };
    let (state, server) = match shared {
        Some(written) => written?,
        None => write_alone(conn, write).boxed().await?,
    };
    conn.record_server(server);
    Ok(state)
}

/// Returns `None` if the server has rejected the group.
async fn write_shared<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    write: &Arc<StepWrite>,
) -> Option<Written> {
    let mut pending = conn.cx.steps.writes.push(Arc::clone(write));
    loop {
        conn.release();
        match pending.next().await {
            Next::Write(turn) => write_group(conn, turn).boxed().await,
            Next::Reply(written) => return written,
        }
    }
}

/// Answers the oldest writes.
async fn write_group<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    turn: Turn<'_, Arc<StepWrite>, Written>,
) {
    let (cx, session) = (conn.cx, conn.step_session().await);
    let requests = turn.take();
    let mut session = match session {
        Ok(session) if requests.is_empty() => return conn.keep(session),
        Ok(session) => session,
        Err(_) => return fail(requests, NO_SESSION),
    };
    let group = StepGroup {
        begin: &Begin {
            lock_timeout: cx.begin.lock_timeout.min(GROUP_LOCK_TIMEOUT),
            ..cx.begin
        },
        writes: &Vec::from_iter(requests.iter().map(|(write, _)| &**write)),
        fails_on_lock: true,
    };
    match commit(cx, &mut session, &group).await {
        Ok(states) => {
            for ((_, sender), state) in requests.into_iter().zip(states) {
                let _ = sender.send(Ok((state, session.server())));
            }
            conn.keep(session);
        }
        Err(error) if is_rejected::<Db>(&error) => {
            let error = FailureText::of_error(&error);
            tracing::debug!(
                error = error.masked(),
                "a group of steps is written one by one"
            );
            conn.roll_back(session).await;
        }
        Err(error) => fail(requests, failed::<Db>(&error)),
    }
}

async fn write_alone<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    write: &StepWrite,
) -> Written {
    let (cx, mut session) = (conn.cx, conn.step_session().await.or(Err(NO_SESSION))?);
    let group = StepGroup {
        begin: &cx.begin,
        writes: &[write],
        fails_on_lock: false,
    };
    let states = commit(cx, &mut session, &group).await;
    let state = states.and_then(|mut it| it.pop().ok_or(sqlx::Error::RowNotFound));
    let written = (
        state.map_err(|error| failed::<Db>(&error))?,
        session.server(),
    );
    conn.keep(session);
    Ok(written)
}

async fn commit<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    group: &StepGroup<'_>,
) -> sqlx::Result<Vec<StepState>> {
    let limit = cx.settings.claim_timeout + cx.settings.commit_timeout;
    with_timeout(limit, WRITING, session.write_steps(group)).await
}

/// Logs and classifies an error.
fn failed<Db: InboxDatabase>(error: &sqlx::Error) -> WriteFailed {
    infrastructure(WRITING, error);
    WriteFailed {
        may_have_committed: !Db::is_known_rollback(error),
        is_locked_out: is_locked_out::<Db>(error),
    }
}

fn fail(requests: Vec<Queued<Arc<StepWrite>, Written>>, failed: WriteFailed) {
    for (_, sender) in requests {
        let _ = sender.send(Err(failed));
    }
}
