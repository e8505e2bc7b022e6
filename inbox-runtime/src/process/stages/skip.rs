//! Skips duplicates, after verifying that the claim exists and has the same type and payload.

use futures_util::FutureExt as _;

use crate::connection::{STATEMENT_LIMIT, with_timeout_unboxed};
use crate::context::Context;
use crate::db::{ClaimKey, ExistingClaim, InboxDatabase, Session};
use crate::log_limit::log_limited;
use crate::process::connection::Connection;
use crate::process::failure::Abort;
use crate::process::group::{Group, GroupClaims, Lookahead};
use crate::process::outcome::{Finished, Retry};
use crate::process::report::{infrastructure, statement};
use crate::process::taken_id::TakenBy;

const READING: &str = "reading the payload hash";

/// Ends a transaction whose messages are all duplicates, and makes their claims durable.
pub(in crate::process) async fn skip<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    mut session: Session<Db>,
    lookahead: &mut dyn Lookahead,
) -> Result<Finished, Abort<Db>> {
    let next = group.reserve_next(conn, lookahead);
    let skipped = {
        let (keys, claims) = (duplicates(group), next.as_ref().map(GroupClaims::as_claims));
        let limit = STATEMENT_LIMIT + conn.claim_time(claims.as_ref());
        with_timeout_unboxed(limit, READING, session.skip(&keys, claims.as_ref())).await
    };
    let (existing, results) = skipped.map_err(|error| infrastructure(READING, &error))?;
    conn.keep_committed(session, results);
    let compared = compare(conn.cx, group, existing);
    // The dead letter of a collision needs the session.
    if let Some((session, _)) = conn.claimed_ahead.take_if(|_| compared.is_err()) {
        conn.roll_back(session).boxed().await;
    }
    compared.and(Ok(Finished::Duplicate))
}

/// Checks the duplicates in a group that also has new messages, before a handler can change the session.
pub(super) async fn compare_duplicates<Db: InboxDatabase>(
    cx: &Context<Db>,
    group: &mut Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Abort<Db>> {
    let keys = duplicates(group);
    if keys.is_empty() {
        return Ok(());
    }
    let existing = statement(READING, session.existing(&keys)).await;
    compare(cx, group, existing.map_err(|_| Retry::ALONE)?)
}

fn duplicates<'a, Db: InboxDatabase>(group: &Group<'a, Db>) -> Vec<ClaimKey<'a>> {
    let duplicates = group.members.iter().filter(|member| member.is_duplicate());
    duplicates.map(|member| member.key(group.handler)).collect()
}

/// Members that must not be acked as duplicates leave the group.
fn compare<Db: InboxDatabase>(
    cx: &Context<Db>,
    group: &mut Group<'_, Db>,
    existing: Vec<Option<ExistingClaim>>,
) -> Result<(), Abort<Db>> {
    let is_single = group.is_single();
    let mut existing = existing.into_iter();
    for member in group
        .members
        .iter_mut()
        .filter(|member| member.is_duplicate())
    {
        let key = member.key(group.handler);
        let Some(claim) = existing.next().flatten() else {
            log_limited!(
                warn,
                key.consumer,
                consumer = key.consumer,
                message_id = member.id.as_str(),
                tenant = member.id.tenant(),
                "the claim was not inserted, but does not exist either; a purge or a trigger on the table may have \
                 removed it. Trying again"
            );
            member.leave(Retry::INFRASTRUCTURE);
            continue;
        };
        let meters = &group.handler.counters.meters;
        meters.record_duplicate(claim.age, cx.settings.retention.processed);
        // A rerun is recognized by its name. That of a forced collision never has the claim's payload.
        let difference = claim.difference(member.message.content);
        let difference = difference.filter(|_| member.message.origin.rerun().is_none());
        if let Some(difference) = member.message.collides(difference) {
            if is_single {
                return Err(Abort::Collision(TakenBy::Message(difference)));
            }
            member.leave(Retry::ALONE);
        }
    }
    Ok(())
}
