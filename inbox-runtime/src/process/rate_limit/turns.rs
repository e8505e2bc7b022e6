//! The task that gives queued messages their turns. Every process that declares a limit runs it.
//!
//! While no turn is needed, that is one lookup a second. The shutdown can safely interrupt it anywhere.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::context::{Context, SessionPurpose, is_busy};
use crate::db::{FailureText, InboxDatabase, LimitRows, Session, TURNS_AHEAD};
use crate::log_limit::log_limited;
use crate::process::connection::Connection;

const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a limit with very many keys from delaying the other limits.
const MAX_TRANSACTIONS: usize = 25;

const CLEANING_INTERVAL: Duration = Duration::from_mins(1);

/// Runs until the shutdown. Calls `on_turns` when messages may have become due.
pub(crate) async fn run_turns<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    on_turns: impl Fn() + Send + Sync,
) {
    let (mut health, mut clean_at) = (cx.task_health("rate limits"), Instant::now());
    while let Some(given) = cx
        .unless_stopped(round(&cx, &mut clean_at, &on_turns).boxed())
        .await
    {
        cx.record_run(&mut health, &given);
        if let Some(error) = given
            .err()
            .filter(|it| !is_busy::<Db>(it) && !cx.monitor.database().is_down())
        {
            let error = FailureText::of_error(&error);
            log_limited!(
                warn,
                (),
                error = error.masked(),
                "the turns of a rate limit cannot be given out; trying again"
            );
        }
        cx.sleep(INTERVAL.min(cx.settings.poll_interval)).await;
    }
}

async fn round<Db: InboxDatabase>(
    cx: &Context<Db>,
    clean_at: &mut Instant,
    on_turns: &(dyn Fn() + Sync),
) -> sqlx::Result<()> {
    let limits = &Vec::from_iter(
        cx.rate_limits
            .all()
            .map(|it| (it.name.as_str(), it.rate.interval())),
    );
    let reading = read(
        &cx.pool,
        cx.session_config.statements(),
        |conn, statements| {
            Box::pin(async move {
                LimitRows::<Db>::new(conn, *statements)
                    .needing_turns(limits)
                    .await
            })
        },
    );
    let needing = with_timeout(STATEMENT_LIMIT, "reading the rate limits", reading).await?;
    for &(name, interval) in needing.into_iter().filter_map(|number| limits.get(number)) {
        for _ in 0..MAX_TRANSACTIONS {
            let giving = transact(cx, |session, _| {
                Box::pin(async move {
                    session
                        .limits()
                        .give_turns(name, interval, TURNS_AHEAD)
                        .await
                })
            });
            if !giving.await.inspect(|_| on_turns())? {
                break;
            }
        }
    }
    if *clean_at <= Instant::now() {
        let removing = transact(cx, |session, _| {
            Box::pin(async move { session.limits().remove_idle().await })
        });
        if !removing.await? {
            *clean_at = Instant::now() + CLEANING_INTERVAL;
        }
    }
    Ok(())
}

/// Runs a transaction on a session of the steps, which saves preparing one. The second parameter of `write` only bounds
/// its borrows.
async fn transact<'a, Db: InboxDatabase>(
    cx: &'a Context<Db>,
    write: impl for<'s> FnOnce(&'s mut Session<Db>, &'s &'a ()) -> BoxFuture<'s, sqlx::Result<bool>>
    + Send
    + 'a,
) -> sqlx::Result<bool> {
    let mut conn = Connection::new(cx, SessionPurpose::Step);
    let mut session = conn
        .step_session()
        .await
        .or(Err(sqlx::Error::PoolTimedOut))?;
    let writing = async {
        session.begin(&cx.begin).await?;
        let has_more = write(&mut session, &&()).await?;
        session.commit().await.and(Ok(has_more))
    };
    let written = with_timeout(STATEMENT_LIMIT, "giving out turns", writing).await;
    if written.is_ok() {
        conn.keep(session);
    }
    conn.release();
    written
}
