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
mod recovery;

use async_trait::async_trait;
use futures_util::FutureExt as _;

pub(crate) use self::dead_letter::{
    BLOCKED, COLLISION, Invalid, LATE, dead_letter_invalid, dead_letter_late, finish_copy,
    log_dead_letter,
};
pub(crate) use self::park::{park, park_unidentified, route_row};
pub(crate) use self::policy::Action;
pub(crate) use self::recovery::Recovery;
use super::connection::Connection;
use super::failure::{Abort, Blocked, Failure};
use super::group::Group;
use super::outcome::{Outcome, Retry};
use crate::db::{FailureText, FoundClaim, InboxDatabase, Session};

/// Returns the outcome of a group that a stage has aborted.
pub(super) async fn recover<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    abort: Abort<Db>,
    recovery: &mut dyn Recovery<Db>,
) -> Outcome {
    match abort {
        Abort::Retry(retry) => Err(retry),
        Abort::UnknownCommit(error) => in_doubt::unknown_commit(conn, group, &error).await,
        Abort::Failed(failure) => failed::failed(conn, group, &failure, recovery).await,
        Abort::Blocked(why, session) => {
            if let Blocked::Undecodable(text) = &why {
                group.members[0].message.history.last_error = Some(text.clone());
            }
            recovery.blocked(conn, group, why, *session).await
        }
        Abort::Collision => recovery.collision(conn, group).await,
    }
}

/// The usual recovery, which records failures in the database as attempts and dead letters.
pub(crate) struct Recorder;

#[async_trait]
impl<Db: InboxDatabase> Recovery<Db> for Recorder {
    async fn failed(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
        action: Action,
        failure: &Failure,
    ) -> Outcome {
        failed::apply(conn, group, action, &failure.text).await
    }

    async fn blocked(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
        why: Blocked,
        session: Session<Db>,
    ) -> Outcome {
        let (handler, member) = group.first();
        match why {
            // This claim may not have looked for a parked copy, so make another.
            Blocked::Late => {
                conn.roll_back(session).await;
                let session = reclaim::reclaim(conn, handler, member).await?;
                match member.stored_copy() {
                    Some(Blocked::Parked) => {
                        park::parked_already(conn, handler, member, session).await
                    }
                    _ => dead_letter::late(conn, handler, member, session).await,
                }
            }
            Blocked::DeadLetter => dead_letter::blocked(conn, handler, member, session).await,
            Blocked::Exhausted => dead_letter::exhausted(conn, handler, member, session).await,
            Blocked::Parked => park::parked_already(conn, handler, member, session).await,
            Blocked::Undecodable(text) => {
                dead_letter::undecodable(conn, handler, member, session, &text).await
            }
        }
    }

    async fn collision(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
    ) -> Outcome {
        dead_letter::collision(conn, &group.members[0]).await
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
    Some(resolving.boxed().await)
}
