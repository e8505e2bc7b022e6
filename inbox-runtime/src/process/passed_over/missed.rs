//! Makes a dead letter of a message that was passed over, for a consumer that takes it now.
//!
//! It is not simply processed: by now somebody may have done by hand what it asks for.

use inbox_core::{
    ClaimKey, Claimed, DeadLetter, DeadLetterReason, ExistingEntry, FailureText, HandlerSpec,
    InboxDatabase, Session,
};

use crate::model::{Retry, Route};
use crate::process::recover::{commit_without_claim, try_claim};
use crate::process::worker::{Worker, statement};

const MOVING: &str = "making a dead letter of a missed message";

const MISSED: &str = "another version of the consumer passed it over, because of its `on` or `from`; replay it if the \
    consumer should have had it, else discard it";

/// Removes a row. Returns whether it became a dead letter, which it does unless the consumer has had a copy.
pub(super) async fn make_dead_letter<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    route: &Route<Db>,
    handler: &HandlerSpec,
    row: i64,
) -> Result<bool, Retry> {
    let mut session = worker.open_transaction().await?;
    let envelope = statement(MOVING, session.passed_over().read(row)).await?;
    worker.roll_back(session).await;
    let Some(envelope) = envelope else {
        return Ok(false);
    };
    let id = route.id_of(&envelope, handler.id);
    let (reason, text, found) = match &id {
        Ok(id) => (
            DeadLetterReason::Missed,
            FailureText::new(MISSED),
            Some(id.as_str()),
        ),
        Err(problem) => (
            DeadLetterReason::InvalidId,
            FailureText::new(problem),
            problem.found(),
        ),
    };
    let mut letter = DeadLetter::new(&route.source, &envelope, reason, &text);
    (letter.consumer, letter.handler, letter.id) =
        (Some(handler.consumer), Some(handler.name), found);

    let Ok(id) = &id else {
        return without_claim(worker, row, Some(&letter)).await;
    };
    let key = ClaimKey {
        consumer: handler.consumer,
        message_id: id.as_str(),
    };
    let Some((mut session, claim)) = try_claim(worker, key, &envelope).await? else {
        return without_claim(worker, row, None).await;
    };
    let is_unknown = matches!(claim, Claimed::Won { kept: None, .. });
    let is_written = replace(&mut session, row, is_unknown.then_some(&letter)).await?;
    commit_without_claim(worker, session, key).await?;
    Ok(is_written)
}

async fn without_claim<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    row: i64,
    letter: Option<&DeadLetter<'_>>,
) -> Result<bool, Retry> {
    let mut session = worker.open_transaction().await?;
    let is_written = replace(&mut session, row, letter).await?;
    worker.commit(session).await?;
    Ok(is_written)
}

/// Of several processes, the one that deletes the row writes the letter.
async fn replace<Db: InboxDatabase>(
    session: &mut Session<Db>,
    row: i64,
    letter: Option<&DeadLetter<'_>>,
) -> Result<bool, Retry> {
    let is_removed = statement(MOVING, session.passed_over().remove(&[row])).await?;
    let Some(letter) = letter.filter(|_| is_removed) else {
        return Ok(false);
    };
    statement(
        MOVING,
        session.store_dead_letter(letter, ExistingEntry::Reopen),
    )
    .await?;
    Ok(true)
}
