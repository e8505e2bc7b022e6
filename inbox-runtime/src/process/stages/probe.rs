//! Before a handler's steps, the probe stage looks for any row that could stop the message. It writes nothing.
//!
//! It only ever saves the trial claim, which decides about every message that has such a row. Neither sees what a copy
//! commits later, so only the leases and the real claim keep two copies apart.

use super::claim::wait_for_permit;
use crate::db::{InboxDatabase, Probe};
use crate::process::connection::Connection;
use crate::process::group::Group;
use crate::process::outcome::Retry;
use crate::process::steps::is_new;

/// Returns `true` if the message may run its steps without a trial claim.
pub(in crate::process) async fn probe<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<bool, Retry> {
    // On a cluster, the lookup of a claim would ask every node.
    if group.is_fresh && !Db::has_nodes(conn.cx.session_config.statements()) {
        wait_for_permit(conn, group).await?;
        let (handler, member) = group.first();
        let (key, message) = (member.key(handler), &member.message);
        let kept_key = message.progress.order.kept_key();
        let probe = Probe::new(key, message.own_row().is_some(), kept_key);
        if is_new(conn, probe).await {
            return match group.is_withdrawn() {
                true => Err(Retry::REQUEUE),
                false => Ok(true),
            };
        }
    }
    Ok(false)
}
