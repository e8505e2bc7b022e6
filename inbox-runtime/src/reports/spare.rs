//! A connection outside the application's pool, for reporting that the pool has none left.
//!
//! Without it, a process whose requests hold every connection would look like one that was killed.

use std::time::Duration;

use sqlx::Pool;

use crate::connection::{Checkout, STATEMENT_LIMIT, is_full, with_timeout};
use crate::context::Context;
use crate::db::InboxDatabase;
use crate::observe::{AlertDetail, AlertKind};
use crate::task::timeout;

/// How long a report waits for the pool. It must be written before its process counts as silent.
const POOL_WAIT: Duration = Duration::from_secs(10);

/// Opens a connection if the pool is exhausted, and updates the alert for that. Dropping the connection closes it.
pub(super) async fn connect_if_exhausted<Db: InboxDatabase>(
    cx: &Context<Db>,
) -> sqlx::Result<Option<Checkout<Db>>> {
    // Each report would leave a session on the server while commits stall.
    let spare = match !cx.session_config.has_stalled_commit() && is_exhausted(&cx.pool).await {
        true => connect(cx).await.map(Some),
        false => Ok(None),
    };
    // A pool also looks full while its tasks try to reach a server that is down. A new connection rules that out.
    let detail = matches!(spare, Ok(Some(_))).then(|| {
        let size = cx.pool.options().get_max_connections();
        AlertDetail::new("the pool has no free connection")
            .cause(format!(
                "its maximum is {size}, and the database accepts new ones"
            ))
            .remedy("find the code that holds them, or give the inbox its own pool")
    });
    cx.monitor.alerts().set(AlertKind::PoolExhausted, detail);
    spare
}

async fn is_exhausted<Db: InboxDatabase>(pool: &Pool<Db>) -> bool {
    is_full(pool)
        && matches!(
            timeout(POOL_WAIT, pool.acquire()).await,
            Err(_) | Ok(Err(sqlx::Error::PoolTimedOut))
        )
        && is_full(pool)
}

async fn connect<Db: InboxDatabase>(cx: &Context<Db>) -> sqlx::Result<Checkout<Db>> {
    // A second pool runs the application's `after_connect`, which may select the role that can write the reports.
    let options = cx
        .pool
        .options()
        .clone()
        .min_connections(0)
        .max_connections(1);
    let pool = options
        .after_release(|_, _| Box::pin(async { Ok(false) }))
        .connect_lazy_with(Clone::clone(&*cx.pool.connect_options()));
    let connecting = Checkout::new(&pool, cx.session_config.statements());
    with_timeout(STATEMENT_LIMIT, "connecting", connecting).await
}
