//! Watches the nodes of a distributed database.
//!
//! The results of messages cannot show that one node is down: those of other nodes succeed in between, and those of a
//! frozen node only time out.

use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use crate::connection::{read, with_timeout};
use crate::context::Context;
use crate::db::InboxDatabase;
use crate::log_limit::log_limited;
use crate::log_mask::masked;
use crate::observe::{AlertDetail, AlertKind};

/// The time between probes in a process that writes no reports.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// Allows for many frozen nodes, which time out one after another.
const PROBE_LIMIT: Duration = Duration::from_secs(60);

/// Describes the nodes that are down, if there are any. Takes no connection unless the database has nodes.
pub(crate) async fn outage<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<Option<AlertDetail>> {
    if !Db::has_nodes(statements) {
        return Ok(None);
    }
    let probing = read(pool, statements, |conn, _| Box::pin(Db::node_outage(conn)));
    let symptom = with_timeout(PROBE_LIMIT, "probing the database's nodes", probing).await?;
    Ok(symptom.map(|symptom| {
        AlertDetail::new(symptom)
            .cause("messages that need it wait, and can stall other tenants")
            .remedy("restart the node, or promote its standby and run `citus_update_node`")
    }))
}

/// Keeps the alert up to date until shutdown.
pub(crate) async fn watch<Db: InboxDatabase>(cx: Arc<Context<Db>>) {
    let statements = cx.session_config.statements();
    let interval = cx.settings.report_interval.unwrap_or(DEFAULT_INTERVAL);
    let mut health = cx.task_health("node probe");
    let watching = async {
        loop {
            tokio::time::sleep(interval).await;
            let probed = outage(&cx.pool, statements).await;
            cx.record_run(&mut health, &probed);
            match probed {
                Ok(detail) => cx.monitor.alerts().set(AlertKind::DatabaseNodeDown, detail),
                // This says nothing about the nodes, so the alert stays as it is.
                Err(error) => {
                    log_limited!(
                        warn,
                        (),
                        error = masked(&error),
                        "the database's nodes were not checked"
                    )
                }
            }
        }
    };
    if Db::has_nodes(statements) {
        cx.unless_stopped::<()>(watching).await;
    }
}
