//! Probes the worker nodes from the coordinator, at startup and for monitoring.

use sqlx::{Connection as _, PgConnection, Postgres};

use crate::db::driver::query::{all_rows, run};
use crate::db::startup::inspect::Finding;

struct Node {
    address: String,
    /// The node's setting, or `None` if it did not respond.
    synchronous_commit: Option<String>,
}

/// Takes two seconds for each frozen node. Citus opens new connections for this, so its connection timeout applies,
/// whereas a query on a distributed table could wait forever on a cached connection.
async fn probe(conn: &mut PgConnection) -> sqlx::Result<Vec<Node>> {
    // The driver would log a warning from Citus for every timeout.
    let set =
        "SET LOCAL citus.node_connection_timeout = '2s'; SET LOCAL client_min_messages = error";
    let select = "SELECT concat(nodename, ':', nodeport), CASE WHEN success THEN result END \
        FROM run_command_on_workers('SHOW synchronous_commit') ORDER BY 1";
    let mut tx = conn.begin().await?;
    run::<Postgres>(&mut tx, set).await?;
    let mut nodes = Vec::new();
    for row in all_rows::<Postgres>(&mut tx, select).await? {
        nodes.push(Node {
            address: row.text(0)?,
            synchronous_commit: row.optional_text(1)?,
        });
    }
    tx.rollback().await?;
    Ok(nodes)
}

/// Reports the worker nodes that can lose a commit. A node that does not respond must not prevent startup.
pub(in crate::db) async fn check(conn: &mut PgConnection) -> sqlx::Result<Vec<Finding>> {
    let finding = |node: Node| match node.synchronous_commit.as_deref() {
        Some("off") => Some(Finding::problem(format!(
            "synchronous_commit = off on the worker node {}: its crash can lose a commit after the message was acked; \
             set it to on",
            node.address
        ))),
        Some(_) => None,
        None => Some(Finding::warning(format!(
            "synchronous_commit was not checked on the worker node {}, which is unreachable; run `inbox check` when \
             it is back",
            node.address
        ))),
    };
    Ok(probe(conn).await?.into_iter().filter_map(finding).collect())
}

/// Describes the worker nodes that do not respond, if there are any.
pub(in crate::db) async fn outage(conn: &mut PgConnection) -> sqlx::Result<Option<String>> {
    let nodes = probe(conn).await?.into_iter();
    let down = nodes.filter(|node| node.synchronous_commit.is_none());
    let addresses = Vec::from_iter(down.map(|node| node.address));
    Ok((!addresses.is_empty()).then(|| {
        let nodes = addresses.join(" or ");
        format!("the Citus coordinator cannot reach the worker node {nodes}")
    }))
}
