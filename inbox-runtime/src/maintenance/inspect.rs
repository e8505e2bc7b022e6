//! Inspects the database before an inbox starts.

use inbox_core::Tables;
use sqlx::Pool;

use crate::connection::ConnectionGuard;
use crate::db::{Finding, InboxDatabase, InspectOptions, Inspection};
use crate::observe::Clock;

/// Checks the tables and the server's settings, and reads its clock.
pub(crate) async fn inspect<Db: InboxDatabase>(
    pool: &Pool<Db>,
    tables: &Tables,
    options: &InspectOptions,
    clock: &Clock,
) -> sqlx::Result<Inspection<Db>> {
    let mut conn = ConnectionGuard::new(pool.acquire().await?);
    let mut inspection = Db::inspect(&mut conn.conn, tables, options).await?;
    clock.note(Db::now(&mut conn.conn).await?);
    conn.done();
    if !options.behind_pooler && Db::share_sessions(pool).await? {
        inspection
            .findings
            .insert(0, Finding::problem(Finding::SHARED_SESSIONS));
    }
    Ok(inspection)
}
