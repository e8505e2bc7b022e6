//! Ties a transaction to the leases of the messages that came from the database. Other messages need nothing here.
//!
//! A worker records a stored message's result only while it holds the lease. That applies to a success, a counted
//! failure and a dead letter alike.

use inbox_core::__internal::Isolation;

use crate::db::{Claim, InboxDatabase, Session};
use crate::process::group::Group;
use crate::process::outcome::Retry;
use crate::process::report::{guarded, statement};

/// Locks the leased rows instead of renewing them, because a snapshot transaction cannot update a row that was renewed.
///
/// A row below the watermark is locked too, because the purge keeps its claim only while it is unfinished.
pub(super) async fn lock<Db: InboxDatabase>(
    group: &Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Retry> {
    let has_snapshot = matches!(
        group.handler.begin.isolation,
        Isolation::RepeatableRead | Isolation::Serializable
    );
    let rows = group
        .claimed()
        .filter_map(|member| match member.is_below_watermark() {
            true => member.message.own_row(),
            false => member.message.stored_row().filter(|_| has_snapshot),
        });
    let leases: Vec<_> = rows.map(|row| row.lease).collect();
    for lease in leases {
        guarded(session.messages().lock_leased(lease)).await?;
    }
    Ok(())
}

/// Writes a rerun's name to its claim. The claim remembers only the last rerun, so the lease must keep an earlier or a
/// canceled one from committing.
pub(super) async fn record_rerun<Db: InboxDatabase>(
    group: &Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Retry> {
    let (member, message) = (&group.members[0], &group.members[0].message);
    let (Some(row), Some(won)) = (message.rerun_row(), member.won()) else {
        return Ok(());
    };
    guarded(session.messages().lock_leased(row.lease)).await?;
    let claim =
        Claim::new(member.key(group.handler), message.content).for_rerun(message.origin.rerun());
    statement(
        "recording the rerun",
        session.record_rerun(&claim, won.mark),
    )
    .await
}
