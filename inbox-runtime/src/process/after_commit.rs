//! Runs the code that handlers have left for after their commit, once that is known and durable.
//!
//! A task of its own does that. The message may meanwhile be acknowledged, or taken back by its source, so a commit that
//! is in doubt cannot wait for the message's next pass.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use inbox_core::__internal::AfterCommit;
use inbox_core::MessageId;
use tokio::sync::watch;
use tracing::instrument::WithSubscriber as _;

use super::call::{Interrupted, supervise};
use super::connection::Connection;
use super::group::Member;
use super::handler::Registered;
use super::outcome::Retry;
use super::report::statement;
use crate::backoff;
use crate::context::{Context, SessionPurpose};
use crate::db::{ClaimKey, ClaimMark, FoundClaim, InboxDatabase, Server};
use crate::log_limit::log_limited;
use crate::log_mask::masked;

/// A handler starts no message while this many of its futures are unfinished.
const MAX_UNFINISHED: usize = 1_000;

/// A missing claim proves nothing while its COMMIT may still be on its way, so it is looked up this often.
const LOOKUPS: u32 = 3;
const LOOKUP_PAUSE: Duration = Duration::from_secs(1);

/// What is known about the transaction.
#[derive(Clone, Copy)]
pub(super) enum Commit {
    /// It was committed, on this server if it must still reach standbys.
    Confirmed(Option<Server>),
    InDoubt,
}

/// One of the transaction's claims, which shows whether it was committed.
struct Proof {
    consumer: &'static str,
    id: MessageId,
    created_at: Option<SystemTime>,
    mark: ClaimMark,
}

/// Counts a handler's futures as unfinished until it is dropped.
struct Unfinished(watch::Sender<usize>, usize);

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= self.1);
    }
}

/// Starts the task for one transaction, if its handlers have left any work. `claimed` is a member that it has claimed.
pub(super) fn start<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    claimed: Option<&Member<'_>>,
    mut work: AfterCommit,
    commit: Commit,
) {
    let count = work.count();
    let Some(cx) = (count > 0).then(|| cx.this.upgrade()).flatten() else {
        return;
    };
    let proof = claimed.and_then(|member| {
        Some(Proof {
            consumer: handler.spec.consumer,
            id: member.id.clone(),
            created_at: member.message.created_at,
            mark: member.won()?.mark,
        })
    });
    handler.after_commit.send_modify(|total| *total += count);
    let unfinished = Unfinished(handler.after_commit.clone(), count);
    let (name, limit, tasks) = (
        handler.spec.name,
        handler.spec.timeout,
        cx.after_commit.clone(),
    );
    let task = async move {
        let _unfinished = unfinished;
        if cx
            .abort
            .run_until_cancelled(is_durable(&cx, proof, commit))
            .await
            == Some(true)
        {
            run(&cx, name, limit, work).await;
        }
    };
    tasks.spawn(task.with_current_subscriber().boxed());
}

/// Waits until the handler may start another message. It holds no session meanwhile.
pub(super) async fn wait_for_room<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
) {
    if *handler.after_commit.borrow() < MAX_UNFINISHED {
        return;
    }
    if let Some((session, _)) = conn.claimed_ahead.take() {
        conn.roll_back(session).boxed().await;
    }
    conn.release();
    let mut count = handler.after_commit.subscribe();
    let waiting = count.wait_for(|count| *count < MAX_UNFINISHED).map(drop);
    conn.cx.unless_stopped(waiting.boxed()).await;
}

async fn is_durable<Db: InboxDatabase>(
    cx: &Arc<Context<Db>>,
    proof: Option<Proof>,
    commit: Commit,
) -> bool {
    let (mut conn, limit) = (
        Connection::new(cx, SessionPurpose::Step),
        cx.settings.commit_timeout,
    );
    if let Commit::Confirmed(server) = commit {
        conn.record_server(server);
        if conn.is_replicated(limit).await {
            return true;
        }
    }
    let Some(proof) = proof else {
        return false;
    };
    let (mut lookups, mut failures) = (0, 0_u32);
    while lookups < LOOKUPS {
        conn.take_server();
        let found = confirm(&mut conn, &proof).await;
        conn.release();
        let pause = match found {
            Ok(FoundClaim::Ours) if conn.is_replicated(limit).await => return true,
            Ok(FoundClaim::Foreign) => return false,
            Ok(FoundClaim::Absent) => {
                lookups += 1;
                LOOKUP_PAUSE
            }
            _ => {
                failures = failures.saturating_add(1);
                backoff::reconnect(failures)
            }
        };
        // After the shutdown has begun, there is time for one lookup.
        if cx.sleep(pause).await.is_none() {
            break;
        }
    }
    false
}

/// Looks for the transaction's claim, and makes it durable if it exists.
async fn confirm<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    proof: &Proof,
) -> Result<FoundClaim, Retry> {
    let key = ClaimKey {
        created_at: proof.created_at,
        ..ClaimKey::new(proof.consumer, proof.id.stored())
    };
    let mut session = conn.try_session().await?;
    let found = statement(
        "reading the claim",
        session.find_claim(key, Some(proof.mark)),
    )
    .await?;
    conn.keep(session);
    if found == FoundClaim::Ours {
        conn.confirm_claim(key).await?;
    }
    Ok(found)
}

async fn run<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &'static str,
    limit: Duration,
    work: AfterCommit,
) {
    for future in work.into_futures() {
        match supervise(cx, limit, future).await {
            Ok(()) => {}
            Err(Interrupted::Panicked(text)) => {
                log_limited!(
                    error,
                    handler,
                    handler,
                    panic = masked(&text),
                    "the code after a commit panicked"
                );
            }
            Err(Interrupted::TimedOut) => {
                log_limited!(
                    warn,
                    handler,
                    handler,
                    ?limit,
                    "the code after a commit timed out, and was dropped"
                );
            }
            Err(Interrupted::Aborted) => {
                log_limited!(
                    warn,
                    handler,
                    handler,
                    "the shutdown dropped the code after a commit"
                );
            }
        }
    }
}
