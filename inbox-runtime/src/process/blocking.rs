//! Counts an attempt for a handler that lost its lease because it blocked its thread.
//!
//! A lost lease is normally free, because an outage or a frozen machine is not the message's fault. But a handler that
//! computes for longer than `lease` without yielding can keep its own process from renewing. It does so in every run,
//! so two instances would take the message from each other forever.
//!
//! The process that lost the lease only counts. The next process to lease it dead-letters the message.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::{Duration, Instant};

use super::attempts::{Attempts, DEFAULT_MAX_ATTEMPTS};
use super::connection::Connection;
use super::group::{Group, Member};
use super::handler::Registered;
use super::outcome::Retry;
use super::report::statement;
use crate::db::{FailureText, InboxDatabase, Session};
use crate::log_limit::log_limited;

const ADVICE: &str = ", which expired because it could not be renewed; move the blocking work to \
    `tokio::task::spawn_blocking`, or raise the builder's `lease`";

const COUNTING: &str = "counting the failure";

/// Runs a future, and also returns `true` if a single poll of it took longer than `lease`.
pub(super) async fn watch<F: Future>(
    lease: Option<Duration>,
    mut running: Pin<&mut F>,
) -> (F::Output, bool) {
    let mut has_blocked = false;
    let watching = poll_fn(|cx| {
        let expires_at = lease.map(|lease| Instant::now() + lease);
        let polled = running.as_mut().poll(cx);
        has_blocked |= expires_at.is_some_and(|at| Instant::now() > at);
        polled
    });
    (watching.await, has_blocked)
}

/// Counts an attempt for a single message whose handler has blocked, unless it still has its lease.
pub(super) async fn count_if_lost<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<(), Retry> {
    let (handler, member) = group.first();
    let (key, message) = (member.key(handler), &mut member.message);
    let Some(row) = message.origin.row() else {
        return Ok(());
    };
    let mut session = conn.open_transaction().await?;
    // This takes no lock, because the next process may have locked the row for its whole run.
    let leased = statement(COUNTING, session.messages().still_leased(&[row.lease])).await?;
    if !leased.is_empty() {
        conn.roll_back(session).await;
        return Ok(());
    }
    let failure = FailureText::of_blocked_thread(ADVICE);
    let recording = session.record_failure(key, &failure, message.progress.has_open_start);
    let attempts = statement(COUNTING, recording).await?;
    conn.commit(session).await?;
    message.progress.has_open_start = false;
    handler
        .counters
        .activity
        .record_error(failure.as_str(), Some(key.message_id));
    handler.counters.count_failure(attempts, None);
    log_limited!(
        error,
        handler.spec.name,
        consumer = %handler.consumer,
        message_id = member.id.as_str(),
        tenant = member.id.tenant(),
        handler = handler.spec.name,
        attempt = attempts,
        "{}", failure.as_str()
    );
    Ok(())
}

/// Returns `true` if a claimed message has used up the default attempts of a permanent failure, and last failed by
/// blocking. The counts alone cannot tell, because other failures are retried for a day.
pub(super) async fn is_exhausted<Db: InboxDatabase>(
    handler: &Registered<Db>,
    member: &Member<'_>,
    session: &mut Session<Db>,
) -> Result<bool, Retry> {
    let is_possible = matches!(handler.attempts, Attempts::Default)
        && member.counted().attempts >= DEFAULT_MAX_ATTEMPTS
        && member
            .message
            .origin
            .row()
            .is_some_and(|row| row.lost_leases > 0);
    if !is_possible {
        return Ok(false);
    }
    let reading = session.attempts().last_failure(member.key(handler));
    let last = statement("reading the last failure", reading).await?;
    Ok(last.is_of_blocked_thread())
}
