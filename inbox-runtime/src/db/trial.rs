//! The trial claim. It finds what the catalog does not show, such as triggers or a server that rejects the statement.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use inbox_core::{Envelope, Isolation};
use sqlx::Pool;

use super::claim::{Claim, ClaimKey, ClaimOutcome, Claims, withdraw};
use super::database::InboxDatabase;
use super::session::TransactionOptions;

/// The lock timeout is short, because a lock that another process holds says nothing about the tables.
const OPTIONS: TransactionOptions = TransactionOptions {
    isolation: Isolation::ReadCommitted,
    claim_timeout: Duration::from_millis(100),
    idle_limit: Duration::from_secs(30),
};

/// Claims a random id as a worker does for a redelivery, and rolls back. Returns `true` if the claim was won.
///
/// The connection may return to the pool only if the outer result is `Ok`.
pub(crate) async fn trial_claim<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    pool: &Pool<Db>,
    consumer: &str,
    is_timed: bool,
) -> sqlx::Result<sqlx::Result<bool>> {
    let message_id = format!("{:032x}", fastrand::u128(..));
    let key = ClaimKey {
        consumer,
        message_id: &message_id,
        // This time needs no partition, so a missing one does not prevent startup.
        created_at: is_timed.then_some(UNIX_EPOCH),
    };
    let envelope = Envelope::new("");
    let claims = Claims {
        begin: &Arc::from(Db::begin_text(statements, &OPTIONS)),
        claims: &[Claim::new(key, &envelope)],
        gives_way: false,
    };
    let mut state = Db::prepare(conn, statements, pool).await?;
    let mut outcomes = Db::claim(conn, statements, &mut state, &claims).await;
    // The inspection skips the partitioned table, because other inboxes need no privileges on it.
    if is_timed && matches!(outcomes.as_deref(), Ok([ClaimOutcome::Won { .. }])) {
        outcomes = withdraw::<Db>(conn, statements, key).await.and(outcomes);
    }
    Db::roll_back(conn, statements, &mut state).await?;
    Db::reset(conn, statements, &mut state).await?;
    Ok(outcomes.map(|outcomes| matches!(outcomes[..], [ClaimOutcome::Won { .. }])))
}
