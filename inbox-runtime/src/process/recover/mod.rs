//! Handles a transaction that did not succeed: counts an attempt, writes a dead letter, or asks for a retry.
//!
//! `policy.rs` decides, and the other files act.

mod attempt;
mod copies;
mod dead_letter;
mod failed;
mod hook;
mod in_doubt;
mod letter;
mod park;
mod policy;
mod reclaim;

use futures_util::FutureExt as _;

pub(crate) use self::copies::finish_unstored;
pub(crate) use self::dead_letter::dead_letter_invalid;
pub(crate) use self::letter::log_dead_letter;
pub(crate) use self::park::{park, park_unidentified, route_row};
pub(crate) use self::policy::{Action, Excuse};
use super::connection::Connection;
use super::failure::{Abort, Blocked};
use super::group::Group;
use super::outcome::{Outcome, Retry};
use crate::db::{DeadLetterReason, FailureText, FoundClaim, InboxDatabase, Session};

/// Returns the outcome of a group that a stage has aborted.
pub(super) async fn recover<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    abort: Abort<Db>,
    excuse: Excuse<'_>,
) -> Outcome {
    match abort {
        Abort::Retry(retry) => Err(retry),
        Abort::UnknownCommit(error) => in_doubt::unknown_commit(conn, group, &error).await,
        Abort::Failed(failure) => failed::failed(conn, group, &failure, excuse).await,
        Abort::Blocked(why, session) => blocked(conn, group, why, *session, excuse).await,
        Abort::Collision(taken_by) => {
            let member = &group.members[0];
            copies::collision(conn, &member.message, member.id.stored(), taken_by).await
        }
    }
}

/// Handles a message that must not run. `session` still holds its claim.
async fn blocked<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    why: Blocked,
    session: Session<Db>,
    excuse: Excuse<'_>,
) -> Outcome {
    let (handler, member) = group.first();
    let excused = match &why {
        Blocked::Undecodable(text) => {
            member.message.progress.last_error = Some(text.clone());
            excuse(Action::DeadLetter(DeadLetterReason::Undecodable))
        }
        Blocked::Exhausted => excuse(Action::DeadLetter(DeadLetterReason::AttemptsExhausted)),
        Blocked::Late | Blocked::DeadLetter | Blocked::Parked | Blocked::Behind(_) => None,
    };
    if let Some(retry) = excused {
        conn.roll_back(session).await;
        return Err(retry);
    }
    match why {
        // This claim may not have looked for a parked copy, so make another.
        Blocked::Late => {
            conn.roll_back(session).await;
            let session = reclaim::reclaim(conn, handler, member).await?;
            copies::late(conn, handler, member, session).await
        }
        Blocked::Behind(head) => {
            conn.roll_back(session).await;
            park::behind(conn, handler, member, head).await
        }
        Blocked::DeadLetter => copies::blocked(conn, handler, member, session).await,
        Blocked::Exhausted => dead_letter::exhausted(conn, handler, member, session).await,
        Blocked::Parked => copies::parked_already(conn, handler, member, session).await,
        Blocked::Undecodable(text) => {
            dead_letter::undecodable(conn, handler, member, session, &text).await
        }
    }
}

/// Finishes the recovery of an earlier pass. Returns `None` if there is none, and the message may run.
pub(super) async fn resume<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Option<Outcome> {
    group.members[0].message.progress.in_doubt?;
    let resolving = async {
        let failure = FailureText::new("This happened in an earlier run, which failed.");
        let session = conn.session().await?;
        match in_doubt::resolve(conn, group, session).await? {
            FoundClaim::Ours => Ok(in_doubt::report_committed(conn, group, &failure).await),
            _ => Err(Retry::ALONE),
        }
    };
    Some(resolving.boxed().await)
}
