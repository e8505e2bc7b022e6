//! The trial claim. It finds what the catalog does not show, such as triggers or a server that rejects the statement.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use inbox_core::__internal::{Isolation, StoredId, Target, WorkerTx};
use inbox_core::Envelope;
use sqlx::Pool;
use sqlx::pool::PoolConnection;

use crate::db::database::InboxDatabase;
use crate::db::driver::begin::Begin;
use crate::db::tables::claim::{Claim, ClaimKey, ClaimOutcome, Claims, withdraw};

/// The lock timeout is short, because a lock that another process holds says nothing about the tables.
const BEGIN: Begin = Begin {
    isolation: Isolation::ReadCommitted,
    lock_timeout: Duration::from_millis(100),
    idle_timeout: Duration::from_secs(30),
};

/// Claims a random id as a worker does for a redelivery, and rolls back. Returns `true` if the claim was won.
pub(crate) async fn trial_claim<Db: InboxDatabase>(
    conn: PoolConnection<Db>,
    statements: &Arc<Db::Statements>,
    pool: &Pool<Db>,
    consumer: &str,
    has_created_at: bool,
) -> sqlx::Result<bool> {
    let message_id = format!("{:032x}", fastrand::u128(..));
    let key = ClaimKey {
        consumer,
        message_id: StoredId::from_encoded(&message_id),
        // This time needs no partition, so a missing one does not prevent startup.
        created_at: has_created_at.then_some(UNIX_EPOCH),
    };
    let envelope = Envelope::new("");
    let claims = Claims {
        begin: &BEGIN,
        claims: &[Claim::new(key, &envelope)],
        fails_on_lock: false,
    };
    let target = Arc::new(Target::new::<Db>(&Db::table_names(statements).plain));
    let tx = WorkerTx::new(conn, target, None);
    let mut backend = Db::prepare(tx, Arc::clone(statements), pool).await?;
    let mut outcomes = Db::claim(&mut backend, &claims).await;
    // The inspection skips the partitioned table, because other inboxes need no privileges on it.
    if has_created_at && matches!(outcomes.as_deref(), Ok([ClaimOutcome::Won { .. }])) {
        outcomes = withdraw::<Db>(backend.tx.conn(), statements, key)
            .await
            .and(outcomes);
    }
    Db::roll_back(&mut backend).await?;
    backend.release().await?;
    Ok(matches!(outcomes?[..], [ClaimOutcome::Won { .. }]))
}
