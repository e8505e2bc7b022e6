//! The claim and handle stages for a handler that has made its external calls. Its message is alone in its group.

use std::time::Instant;

use futures_util::FutureExt as _;

use super::claim::insert_claims;
use super::handle::{abort, set_causes};
use super::leases;
use crate::db::{InboxDatabase, Session};
use crate::observe::FailPoint;
use crate::process::connection::Connection;
use crate::process::failure::Abort;
use crate::process::group::Group;
use crate::process::suspended::Suspended;

/// Makes the real claim. The attempt has already begun, so limits and the shutdown are ignored.
pub(in crate::process) async fn claim<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<Session<Db>, Abort<Db>> {
    let session = conn.session_despite_shutdown().await?;
    conn.keep(session);
    let mut session = insert_claims(conn, group, &group.handler.begin).await?;
    group.reach(conn.cx, FailPoint::AfterClaim);
    if let Some(blocked) = group.members[0].blocked() {
        return Err(Abort::Blocked(blocked, Box::new(session)));
    }
    leases::lock(group, &mut session).await?;
    leases::record_rerun(group, &mut session).await?;
    Ok(session)
}

/// Runs the rest of the handler, and returns the open transaction.
pub(in crate::process) async fn handle<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    mut session: Session<Db>,
    mut suspended: Box<Suspended<Db>>,
) -> Result<Session<Db>, Abort<Db>> {
    let cx = conn.cx;
    set_causes(cx, group.handler, &mut session, group.members.iter());
    let (handler, member) = group.first();
    let message = member.incoming(cx, handler);
    let in_steps = handler.spec.timeout.saturating_sub(suspended.time_left);
    let unfinished_steps = std::mem::take(&mut suspended.unfinished_steps);
    let resumed = Instant::now();
    let finished = suspended
        .finish(cx, handler, message, session)
        .boxed()
        .await;
    handler.counters.record_call(in_steps + resumed.elapsed());
    let (session, called) = finished.map_err(Abort::Failed)?;
    group.reach(cx, FailPoint::AfterHandler);
    match called {
        Ok(()) => Ok(session),
        Err(unhandled) => Err(match abort(conn, group, session, unhandled).await {
            Abort::Failed(failure) => Abort::Failed(failure.in_steps(&unfinished_steps)),
            other => other,
        }),
    }
}
