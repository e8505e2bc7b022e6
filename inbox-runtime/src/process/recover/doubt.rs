//! Was it committed? Asked when our COMMIT got no answer, and after a failure, for a handler may have committed itself.
//!
//! The claims of a transaction are committed together or not at all, so one stands for all.

use inbox_core::{Peer, Reply};

use super::dead_letter;
use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::{FailureText, FoundClaim, InboxDatabase, Session};
use crate::model::{Finished, Outcome, Retry};
use crate::process::worker::{Group, Worker, send_back, statement};

const READING: &str = "reading the claim";

/// A claim that is there is the answer. None proves nothing: the COMMIT may still be on its way.
pub(super) async fn unknown_commit<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    error: &sqlx::Error,
) -> Outcome {
    tracing::warn!(
        error = FailureText::of_error(error).as_str(),
        "the outcome of COMMIT is unknown; its claim will tell"
    );
    let unknown = Retry::UnknownCommit;
    let mut session = worker.try_session().await.or(Err(unknown))?;
    let member = group.claimed().next().ok_or(unknown)?;
    let mark = member.won().and_then(|won| won.mark.as_deref());
    // The server may hold a lost transaction for long. This waits for it no longer than a claim would.
    let limit = STATEMENT_LIMIT.min(worker.cx.settings.claim_timeout);
    let reading = session.find_claim(member.key(&group.handler), mark);
    let found = limited(limit, READING, reading).await.or(Err(unknown))?;
    worker.keep(session);
    match found {
        FoundClaim::Ours => {
            tracing::info!("the claim is there");
            worker.unacked.note_unflushed();
            Ok(Finished::Processed)
        }
        FoundClaim::Foreign => Err(Retry::ALONE),
        _ => Err(unknown),
    }
}

/// Marks the claimed members of a failed group. None of them is claimed again before the doubt is resolved: it would
/// pass for a duplicate, with half of its work done or none.
pub(super) fn raise<Db: InboxDatabase>(group: &mut Group<Db>) {
    for member in &mut group.members {
        member.job.in_doubt = member.won().and_then(|won| won.mark.clone());
    }
}

/// Looks for the claims in doubt. The doubt remains only if they are `Ours`: a handler has committed them.
pub(super) async fn resolve<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    mut session: Session<Db>,
) -> Result<FoundClaim, Retry> {
    let handler = &*group.handler;
    let witness = group.members.iter().find_map(|member| {
        let mark = member.job.in_doubt.as_deref()?;
        Some((member.key(handler), mark))
    });
    let found = match witness {
        Some((key, mark)) => statement(READING, session.find_claim(key, Some(mark))).await?,
        None => FoundClaim::Absent,
    };
    worker.keep(session);
    if found != FoundClaim::Ours {
        for member in &mut group.members {
            member.job.in_doubt = None;
        }
    }
    Ok(found)
}

/// Every message whose claim a handler has committed becomes a dead letter; the others come again.
pub(super) async fn report_committed<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
    failure: &FailureText,
) -> Finished {
    for member in &mut group.members {
        if member.job.in_doubt.is_none() {
            member.leave(Retry::ALONE);
            continue;
        }
        match dead_letter::handler_committed(worker, member, failure).await {
            Ok(_) if member.job.peer() == Peer::Client => {
                let refused = send_back(&mut member.job, Reply::Failed);
                member.leave(refused);
            }
            Ok(_) => member.job.in_doubt = None,
            Err(retry) => member.leave(retry),
        }
    }
    Finished::DeadLetter
}
