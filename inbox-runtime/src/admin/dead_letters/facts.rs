//! Gathers the facts for [`decide`](super::policy::decide). A transaction takes its locks first.

use super::policy::Facts;
use crate::db::{
    ClaimKey, ConsumerRow, ConsumerRows, DeadLetterEntry, DeadLetterReason, InboxDatabase,
    StoredRows, Traces,
};

/// Set `has_new_claim` if the open transaction has inserted the message's claim.
pub(super) async fn gather<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    entry: &DeadLetterEntry,
    has_new_claim: bool,
) -> sqlx::Result<Facts> {
    let mut rows = StoredRows::<Db>::new(conn, statements);
    let traces = rows.traces(entry, has_new_claim).await?;
    with_traces::<Db>(conn, statements, entry, traces).await
}

/// Like [`gather`], if the traces are already known.
pub(super) async fn with_traces<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    entry: &DeadLetterEntry,
    traces: Traces,
) -> sqlx::Result<Facts> {
    Ok(Facts {
        id: entry.id.0,
        reason: entry.reason,
        is_open: entry.is_open(),
        is_erased: entry.is_erased,
        has_id: ClaimKey::of_forced_replay(entry).is_some(),
        is_rerun: entry.rerun.is_some(),
        // The purge keeps the claim with the consumer and the id that an open dead letter has recorded.
        may_have_expired: ClaimKey::of_dead_letter(entry).is_none()
            && may_have_expired::<Db>(conn, statements, entry).await?,
        traces,
    })
}

/// Returns `true` if the purge may have removed the claim that a message will meet once it has its id.
async fn may_have_expired<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    entry: &DeadLetterEntry,
) -> sqlx::Result<bool> {
    let now = Db::now(conn).await?;
    let age = now
        .duration_since(entry.first_failed_at)
        .unwrap_or_default();
    let may_take_it = |row: &ConsumerRow| match &entry.consumer {
        Some(consumer) => row.name == *consumer,
        None => {
            let mut entries = row.routing_entries().into_iter().flatten();
            // A format may find a type where there was none, or where the transform failed.
            let known_type = entry.message_type.as_deref().filter(|_| {
                !matches!(
                    entry.reason,
                    DeadLetterReason::Rejected | DeadLetterReason::Canceled
                )
            });
            entries.any(|it| {
                let message_type = known_type.or(it.subscription.message_type.as_deref());
                it.subscription.matches(&entry.source, message_type)
            })
        }
    };
    let is_expired = |row: &ConsumerRow| {
        // After a reset, the retention is unknown until a process records it again.
        row.retention.processed.is_none_or(|kept| {
            // When this copy arrived, the claim of an earlier one may have been almost as old as the retention.
            age >= kept || row.watermark > entry.first_failed_at.checked_sub(kept)
        })
    };
    let rows = ConsumerRows::<Db>::new(conn, statements).all().await?;
    Ok(rows.iter().any(|row| may_take_it(row) && is_expired(row)))
}
