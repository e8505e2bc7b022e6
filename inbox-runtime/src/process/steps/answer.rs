//! A client gets its handler's answer, and every copy of its request gets the same. Its message is alone in its group.
//!
//! The commit writes the answer into the claim. So after a crash there are both, or neither.

use inbox_core::{Peer, Reply, Response};

use crate::db::InboxDatabase;
use crate::model::{Job, Retry};
use crate::process::worker::{Failure, Group, Worker, send_back, statement};

const NO_CONTENT: u16 = 204;

/// Keeps what the handler returned for the commit.
pub(super) fn note<Db: InboxDatabase>(
    job: &mut Job<Db>,
    answer: Option<Response>,
) -> Result<(), Failure> {
    if job.peer() != Peer::Client {
        return Ok(());
    }
    let answer = answer.unwrap_or_else(|| Response::new(NO_CONTENT));
    if let Some(problem) = answer.problem() {
        return Err(Failure::bug(problem));
    }
    job.reply = Some(Box::new(Reply::Response(answer)));
    Ok(())
}

pub(super) fn noted<Db: InboxDatabase>(group: &Group<Db>) -> Option<&Response> {
    match group.members[0].job.reply.as_deref()? {
        Reply::Response(answer) => Some(answer),
        _ => None,
    }
}

/// Reads the first answer for a duplicate.
pub(super) async fn recall<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    group: &mut Group<Db>,
) -> Result<(), Retry> {
    let (handler, member) = group.first();
    let mut session = worker.session().await?;
    let answer = statement("reading the answer", session.answer(member.key(handler))).await?;
    worker.keep(session);
    let Some(answer) = answer else {
        tracing::error!(
            "the claim has no answer: another source made it, or its handler committed by itself"
        );
        return Err(send_back(&mut member.job, Reply::Failed));
    };
    member.job.reply = Some(Box::new(Reply::Response(answer)));
    Ok(())
}
