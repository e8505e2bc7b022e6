//! Detects poolers that give each transaction a different server session, as PgBouncer does in transaction mode.
//!
//! The probes leave nothing on a session, because it may be another program's next.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt as _;
use sqlx::{Connection as _, PgConnection, PgPool, Postgres};

use super::errors::{DUPLICATE_STATEMENT, sqlstate};
use crate::db::driver::checkout::Checkout;
use crate::db::driver::query::{Query, one_row};

/// Finds itself if the server knows it by the driver's name. Every connection uses the same names, so a pooler that
/// supports prepared statements replaces them. Without a statement cache, the driver uses no names.
const FIND_OWN_NAME: &str = "SELECT 1 FROM pg_prepared_statements \
     WHERE starts_with(name, 'sqlx_') AND statement = current_query()";

const CACHE_PROBLEM: &str = "the pool caches prepared statements, which its transaction pooler does not support; set \
     `.statement_cache_capacity(0)` in the pool's connect options, or `max_prepared_statements` in PgBouncer 1.21 or \
     later";

/// Returns the name of a setting that the server has from this connection's own startup message, if there is one.
///
/// A pooler starts its sessions itself, and then uses SET for its clients. So one connection shows the difference.
pub(super) async fn find_witness(conn: &mut PgConnection) -> sqlx::Result<Option<String>> {
    // A pooler can be configured to send the later ones.
    let select = "SELECT (SELECT name FROM unnest(ARRAY['extra_float_digits', 'DateStyle', 'TimeZone']) \
         WITH ORDINALITY AS sent (name, rank) JOIN pg_settings USING (name) WHERE source = 'client' \
         ORDER BY rank LIMIT 1)";
    one_row::<Postgres>(conn, select).await?.optional_text(0)
}

/// Returns a statement that fails with `undefined_object` behind a pooler. Reading `pg_settings` is slow, so it
/// marks a direct session, which then needs no second look.
pub(super) fn unless_pooled(witness: &str) -> String {
    format!(
        "SELECT CASE WHEN current_setting('inbox.is_direct', true) = 'on' THEN '' \
         WHEN (SELECT source FROM pg_settings WHERE name = '{witness}') = 'client' \
             THEN set_config('inbox.is_direct', 'on', false) \
         ELSE current_setting('inbox.a_pooler_has_appeared') END"
    )
}

/// The statement cache of a pool that has not started behind a pooler.
#[derive(Debug)]
pub(super) struct UncheckedCache {
    /// The result of [`find_witness`] at the start.
    pub(super) witness: String,
    pub(super) has_passed: AtomicBool,
}

/// Fails like an outage for as long as the pool cannot work behind a pooler that has appeared.
pub(super) async fn check_cache(
    conn: &mut PgConnection,
    unchecked: &UncheckedCache,
) -> sqlx::Result<()> {
    // The address may have moved back, and a direct connection shows nothing about the pooler.
    if !unchecked.has_passed.load(Relaxed)
        && find_witness(conn).boxed().await?.as_ref() != Some(&unchecked.witness)
    {
        if leaks_statements(conn).boxed().await? {
            return Err(io::Error::other(CACHE_PROBLEM).into());
        }
        unchecked.has_passed.store(true, Relaxed);
    }
    Ok(())
}

pub(super) async fn check(pool: &PgPool, is_expected: bool) -> sqlx::Result<()> {
    let mut conn = Checkout::with_own_limits(pool).await?;
    let problem = if !shares_sessions(conn.get(), pool).await? {
        None
    } else if !is_expected {
        Some(
            "the pool's connections share server sessions, so they go through a pooler in transaction mode; add \
             `.behind_transaction_pooler()`, connect directly, or use session mode",
        )
    } else {
        leaks_statements(conn.get()).await?.then_some(CACHE_PROBLEM)
    };
    conn.finish().await?;
    problem.map_or(Ok(()), |text| Err(sqlx::Error::Configuration(text.into())))
}

/// Returns `true` if `conn` loses its server session, or another connection gets it.
///
/// It holds no session while it waits for another, because processes that start together could deadlock.
async fn shares_sessions(conn: &mut PgConnection, pool: &PgPool) -> sqlx::Result<bool> {
    let mut other = match pool.options().get_max_connections() {
        1 => None,
        // The application may be using all other connections.
        _ => pool.acquire().boxed().await.ok(),
    };
    let own = session_of(conn).await?;
    // Other clients can hide the sharing by chance.
    for _ in 0..5 {
        // This finds a pooler that rotates its sessions.
        if session_of(conn).await? != own {
            return Ok(true);
        }
        // This finds one that prefers the most recently used.
        if let Some(other) = &mut other
            && session_of(other).await? == own
        {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn session_of(conn: &mut PgConnection) -> sqlx::Result<i64> {
    let row = one_row::<Postgres>(conn, "SELECT pg_backend_pid()").await?;
    row.integer(0)
}

/// Returns `true` if the driver's prepared statements would stay on the server session that first ran them.
async fn leaks_statements(conn: &mut PgConnection) -> sqlx::Result<bool> {
    let mut tx = conn.begin().await?;
    let leaks = match Query::<Postgres>::new(FIND_OWN_NAME)
        .optional(&mut tx)
        .await
    {
        Ok(None) => false,
        Ok(Some(_)) => {
            tx.clear_cached_statements().await?;
            true
        }
        Err(error) if sqlstate(&error) == Some(DUPLICATE_STATEMENT) => true,
        Err(error) => return Err(error),
    };
    tx.rollback().await?;
    Ok(leaks)
}
