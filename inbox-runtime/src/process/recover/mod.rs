//! Handles a transaction that did not succeed: counts an attempt, writes a dead letter, or asks for a retry.
//!
//! `policy.rs` decides, and the other files act.

mod attempt;
mod dead_letter;
mod failed;
mod hook;
mod in_doubt;
mod park;
mod policy;
mod reclaim;

use crate::db::{FailureText, FoundClaim, InboxDatabase};
use inbox_core::Reply;

pub(crate) use self::dead_letter::{
    Invalid, dead_letter_invalid, dead_letter_late, dead_letter_other_payload,
};
pub(crate) use self::park::{park, park_unidentified, route_row};
use super::connection::Connection;
use super::failure::{Abort, Blocked};
use super::group::Group;
use super::outcome::{Cause, Outcome, Retry};
use crate::observe::Event;

/// Returns the outcome of a group that a stage has aborted.
pub(super) async fn recover<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    abort: Abort<Db>,
) -> Outcome {
    let (handler, member) = group.first();
    let message = &mut member.message;
    match abort {
        Abort::Retry(retry) => Err(retry),
        Abort::Failed(failure) => failed::failed(conn, group, &failure).await,
        Abort::UnknownCommit(error) => in_doubt::unknown_commit(conn, group, &error).await,
        Abort::Collision if message.is_request => {
            message.counters.count(Event::Collision);
            Err(message.refuse(Reply::PayloadMismatch))
        }
        Abort::Collision => dead_letter::collision(conn, member).await,
        Abort::Blocked(why, session) if message.is_request => {
            conn.roll_back(*session).await;
            Err(message.refuse(match why {
                Blocked::Undecodable(text) => Reply::Invalid(text.as_str().to_owned()),
                Blocked::Late => {
                    Reply::Invalid("the request is too old to be checked for duplicates".to_owned())
                }
                // Only a copy from another source can cause these three.
                Blocked::Parked => Reply::InProgress,
                Blocked::DeadLetter | Blocked::Exhausted => Reply::Failed,
            }))
        }
        Abort::Blocked(Blocked::Undecodable(_) | Blocked::Exhausted, session)
            if message.is_probe =>
        {
            conn.roll_back(*session).await;
            Err(Retry::new(Cause::ProbeFailed))
        }
        // This claim may not have looked for a parked copy, so make another.
        Abort::Blocked(Blocked::Late, session) => {
            conn.roll_back(*session).await;
            let session = reclaim::reclaim(conn, handler, member).await?;
            match member.stored_copy() {
                Some(Blocked::Parked) => park::parked_already(conn, handler, member, session).await,
                _ => dead_letter::late(conn, handler, member, session).await,
            }
        }
        Abort::Blocked(Blocked::DeadLetter, session) => {
            dead_letter::blocked(conn, handler, member, *session).await
        }
        Abort::Blocked(Blocked::Exhausted, session) => {
            dead_letter::exhausted(conn, handler, member, *session).await
        }
        Abort::Blocked(Blocked::Parked, session) => {
            park::parked_already(conn, handler, member, *session).await
        }
        Abort::Blocked(Blocked::Undecodable(text), session) => {
            dead_letter::undecodable(conn, handler, member, *session, &text).await
        }
    }
}

/// Finishes the recovery of an earlier pass. Returns `None` if there is none, and the message may run.
pub(super) async fn resume<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Option<Outcome> {
    group.members[0].message.history.in_doubt?;
    let resolving = async {
        let failure = FailureText::new("This happened in an earlier run, which failed.");
        let session = conn.session().await?;
        match in_doubt::resolve(conn, group, session).await? {
            FoundClaim::Ours => Ok(in_doubt::report_committed(conn, group, &failure).await),
            _ => Err(Retry::ALONE),
        }
    };
    Some(Box::pin(resolving).await)
}
