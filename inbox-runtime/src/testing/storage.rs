//! The storage layer, for this repository's own tests and benchmark. Not covered by semantic versioning.

use std::time::Duration;

use inbox_core::Tables;
use sqlx::Pool;

pub use crate::db::{
    Claim, ClaimKey, Claimed, Claims, CommitOutcome, DeadLetter, Done, ExistingEntry, FailureText,
    Layout, Session, TransactionOptions,
};
use crate::db::{InboxDatabase, Requisites};

/// Inspects the default tables as startup does, and returns what [`Session::open`] needs.
pub async fn inspect<Db: InboxDatabase>(pool: &Pool<Db>) -> sqlx::Result<Layout<Db>> {
    let requisites = Requisites {
        claim_timeout: Duration::from_secs(5),
        max_handler: Duration::from_secs(30),
        behind_pooler: false,
    };
    let mut conn = pool.acquire().await?;
    let inspection = Db::inspect(&mut conn, &Tables::default(), &requisites).await?;
    Ok(Layout::new(inspection.statements))
}

/// Stores a dead letter on a connection that is not a worker's.
pub async fn store_dead_letter<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    layout: &Layout<Db>,
    letter: &DeadLetter<'_>,
    existing: ExistingEntry,
) -> sqlx::Result<()> {
    Db::store_dead_letter(conn, layout.statements(), letter, existing).await
}

/// Returns how many workers can write at once, if the database limits that.
#[must_use]
pub const fn max_concurrency<Db: InboxDatabase>() -> Option<usize> {
    Db::MAX_CONCURRENCY
}

/// Returns `true` if the database can report a commit before it is durable.
#[must_use]
pub const fn commits_asynchronously<Db: InboxDatabase>() -> bool {
    Db::COMMITS_ASYNCHRONOUSLY
}
