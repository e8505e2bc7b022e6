//! Runs the inbox's own statements with a time limit, and reports their errors.

use super::message::Message;
use super::outcome::Retry;
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::{FailureText, InboxDatabase, is_locked_out};
use crate::log_limit::log_limited;
use crate::log_mask::shortened;
use crate::observe::{AlertKind, Event};
use crate::wording::{excerpt, number};

/// Runs statements within their time limit. After an error the caller must drop the session, as `?` does.
pub(super) async fn statement<T>(
    what: &'static str,
    statements: impl Future<Output = Result<T, sqlx::Error>> + Send,
) -> Result<T, Retry> {
    let result = with_timeout(STATEMENT_LIMIT, what, statements).await;
    result.map_err(|error| infrastructure(what, &error))
}

/// Like [`statement`], for one that writes a dead letter or parks a message. If it fails, the delivery is stuck.
pub(super) async fn storing<Db: InboxDatabase, T>(
    message: &Message<'_>,
    what: &'static str,
    statement: impl Future<Output = Result<T, sqlx::Error>> + Send,
) -> Result<T, Retry> {
    let result = with_timeout(STATEMENT_LIMIT, what, statement).await;
    result.map_err(|error| match is_locked_out::<Db>(&error) {
        true => infrastructure(what, &error),
        false => not_stored(message, what, &error),
    })
}

/// Raises an alert for a message that the database did not accept.
pub(crate) fn not_stored(message: &Message<'_>, what: &str, error: &sqlx::Error) -> Retry {
    let (error, envelope) = (FailureText::of_error(error), message.content.original);
    let (message_id, bytes) = (
        envelope.id.as_deref().map(shortened),
        envelope.payload.len(),
    );
    let alerts = &message.counters.alerts;
    // MySQL only resets the connection if a message is above `max_allowed_packet`, so the size is the only clue.
    let sized = format!(
        "{} (the payload has {} bytes)",
        excerpt(error.as_str()),
        number(bytes as u64)
    );
    if let Some(tracked) = &message.progress.tracked {
        tracked.record_not_stored(format!("{what} failed: {sized}"));
    }
    let what = format!("{what} failed for {}", alerts.subject().describe());
    tracing::error_span!("inbox.store", source = message.source, message_id, bytes)
        .in_scope(|| alerts.report_fault(AlertKind::NotStored, &what, &sized));
    message.counters.count(Event::NotStored);
    message.counters.activity.record_error(error.as_str(), None);
    Retry::INFRASTRUCTURE
}

/// Like [`statement`], for one that returns whether a stored message still has its lease.
pub(super) async fn guarded(
    is_leased: impl Future<Output = Result<bool, sqlx::Error>> + Send,
) -> Result<(), Retry> {
    let is_leased = statement("checking the lease", is_leased).await?;
    is_leased.then_some(()).ok_or_else(lease_lost)
}

pub(super) fn lease_lost() -> Retry {
    log_limited!(
        warn,
        (),
        "a lease was lost while its message was in flight; the transaction is rolled back"
    );
    Retry::IN_PROGRESS_ELSEWHERE
}

/// Logs a failure of the inbox's own statement, which is never the message's fault.
pub(crate) fn infrastructure(what: &str, error: &sqlx::Error) -> Retry {
    log_limited!(
        warn,
        what,
        error = FailureText::of_error(error).masked(),
        "{what} failed; this does not count as an attempt"
    );
    Retry::INFRASTRUCTURE
}

/// Like [`infrastructure`], for statements that end with COMMIT.
pub(super) fn commit_failed<Db: InboxDatabase>(what: &str, error: &sqlx::Error) -> Retry {
    let retry = infrastructure(what, error);
    if Db::is_known_rollback(error) {
        retry
    } else {
        Retry::UNKNOWN_COMMIT
    }
}
