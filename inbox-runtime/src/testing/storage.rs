//! The storage layer, for this repository's own tests. Not covered by semantic versioning.

use std::time::Duration;

pub use inbox_core::__internal::StoredId;
use inbox_core::schema::Tables;
use sqlx::Pool;

pub use crate::db::{
    Begin, Claim, ClaimKey, ClaimMark, ClaimOutcome, Claims, CommitOutcome, CommitRequest, Content,
    DeadLetter, ExistingEntry, FailureText, HistoryLookup, Session, SessionConfig,
};
use crate::db::{DeadLetterRows, InboxDatabase, InspectOptions};

/// Inspects the default tables as startup does, and returns the configuration for [`Session::open`].
pub async fn inspect<Db: InboxDatabase>(pool: &Pool<Db>) -> sqlx::Result<SessionConfig<Db>> {
    let options = InspectOptions {
        claim_timeout: Duration::from_secs(5),
        max_handler: Duration::from_secs(30),
        behind_pooler: false,
        waits_for_standbys: false,
        runs_handlers: true,
    };
    let mut conn = pool.acquire().await?;
    let inspection = Db::inspect(&mut conn, &Tables::default(), &options).await?;
    Ok(SessionConfig::new(inspection.statements))
}

/// Stores a dead letter on a connection that is not a worker's.
pub async fn store_dead_letter<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    session_config: &SessionConfig<Db>,
    letter: &DeadLetter<'_>,
    existing: ExistingEntry,
) -> sqlx::Result<()> {
    DeadLetterRows::<Db>::new(conn, session_config.statements())
        .store(letter, existing)
        .await
}

/// Returns how many workers can write concurrently, if the database limits that.
#[must_use]
pub const fn max_concurrency<Db: InboxDatabase>() -> Option<usize> {
    Db::MAX_CONCURRENCY
}
