//! What a database is asked before an inbox may start on it.

use inbox_core::Tables;
use sqlx::Pool;

use crate::connection::ClosedUnlessDone;
use crate::db::{Finding, InboxDatabase, Inspection, Requisites};
use crate::observe::Clock;

/// Looks at tables, settings and the clock.
pub(crate) async fn inspect<Db: InboxDatabase>(
    pool: &Pool<Db>,
    tables: &Tables,
    requisites: &Requisites,
    clock: &Clock,
) -> sqlx::Result<Inspection<Db>> {
    let mut conn = ClosedUnlessDone::new(pool.acquire().await?);
    let mut inspection = Db::inspect(&mut conn.conn, tables, requisites).await?;
    clock.note(Db::now(&mut conn.conn).await?);
    conn.done();
    if !requisites.behind_pooler && Db::share_sessions(pool).await? {
        inspection
            .findings
            .insert(0, Finding::problem(Finding::SHARED_SESSIONS));
    }
    Ok(inspection)
}
