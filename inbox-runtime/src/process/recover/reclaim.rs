//! A message is parked or dead-lettered in a transaction that wins its claim and deletes it again before COMMIT.
//!
//! So it is never both that and processed, whatever other processes do with its copies.

use inbox_core::Envelope;

use crate::db::{Claim, ClaimKey, Claimed, InboxDatabase, Session};
use crate::model::{Registered, Retry};
use crate::process::worker::{Member, Worker, statement};

/// Begins with the claim of a message whose own transaction was rolled back.
pub(super) async fn reclaim<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<Db>,
) -> Result<Session<Db>, Retry> {
    let won = try_claim(worker, member.key(handler), &member.job.envelope).await?;
    // A copy was processed meanwhile: the next pass skips this one as a duplicate.
    let (session, answer) = won.ok_or(Retry::ALONE)?;
    member.note_claim(answer);
    Ok(session)
}

/// The transaction that has won the claim; `None` if the message was processed.
pub(crate) async fn try_claim<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    key: ClaimKey<'_>,
    envelope: &Envelope,
) -> Result<Option<(Session<Db>, Claimed)>, Retry> {
    let claims = [Claim::new(key, envelope)];
    let (session, mut answers) = worker.begin(&worker.cx.begin, &claims).await?;
    if let Some(won @ Claimed::Won { .. }) = answers.pop() {
        return Ok(Some((session, won)));
    }
    worker.roll_back(session).await;
    Ok(None)
}

pub(crate) async fn commit_without_claim<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    mut session: Session<Db>,
    key: ClaimKey<'_>,
) -> Result<(), Retry> {
    statement("deleting the claim", session.withdraw_claim(key)).await?;
    worker.commit(session).await
}
