//! Writes dead letters. Writing one twice is harmless, so any error simply leads to a retry.

use inbox_core::__internal::{HandlerSpec, StoredId};

use super::reclaim::commit_without_claim;
use crate::db::{
    ClaimKey, DeadLetter, DeadLetterReason, ExistingEntry, FailureText, InboxDatabase,
    MessageStatus, Session, StoredKey, WaitingMessage,
};
use crate::log_limit::log_limited;
use crate::log_mask::shortened;
use crate::process::connection::Connection;
use crate::process::group::Member;
use crate::process::message::Message;
use crate::process::order::Order;
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::{guarded, statement, storing};

pub(super) const STORING: &str = "storing the dead letter";

pub(super) fn letter_of<'a>(
    message: &'a Message<'_>,
    id: Option<StoredId<'a>>,
    reason: DeadLetterReason,
    text: &'a FailureText,
) -> DeadLetter<'a> {
    let mut letter = DeadLetter::new(message.source, message.content, reason, text);
    letter.consumer = message.consumer();
    letter.waited_in = message.origin.row().and_then(|row| row.kind.unidentified());
    letter.handler = message.spec.map(|spec| spec.name);
    letter.id = id;
    letter.tenant = id.and_then(StoredId::tenant);
    letter.created_at = message.created_at;
    letter.rerun = message.origin.rerun();
    letter
}

pub(super) fn letter<'a>(
    member: &'a Member<'_>,
    reason: DeadLetterReason,
    text: &'a FailureText,
) -> DeadLetter<'a> {
    let mut letter = letter_of(&member.message, Some(member.id.stored()), reason, text);
    if !reason.keeps_claim() {
        letter.attempts = member.earlier().all();
    }
    letter
}

/// Stores a dead letter in the transaction that holds the message's claim.
pub(super) async fn store_under_claim<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    mut session: Session<Db>,
    message: &Message<'_>,
    key: ClaimKey<'_>,
    mut letter: DeadLetter<'_>,
) -> Outcome {
    if drop_if_discarded(&mut session, message, &letter).await? {
        return commit_without_claim(conn, session, key)
            .await
            .and(Ok(Finished::Discarded));
    }
    let finished = outcome_of(&mut session, message, &letter).await?;
    replace_claim(&mut session, message, key, &mut letter).await?;
    conn.commit(session).await?;
    report(message, &letter);
    Ok(finished)
}

/// Writes a dead letter and deletes the claim. Copies of the message still wait for the transaction to end.
pub(super) async fn replace_claim<Db: InboxDatabase>(
    session: &mut Session<Db>,
    message: &Message<'_>,
    key: ClaimKey<'_>,
    letter: &mut DeadLetter<'_>,
) -> Result<(), Retry> {
    if letter.reason != DeadLetterReason::AttemptsExhausted {
        // This failure has not been counted yet.
        let counting = session.record_failure(key, letter.text, message.progress.has_open_start);
        letter.attempts = statement(STORING, counting).await?;
    }
    write(session, message, letter, ExistingEntry::Reopen).await?;
    statement("deleting the claim", session.withdraw_claim(key)).await
}

/// Stores a dead letter for a message that cannot be claimed.
pub(super) async fn store<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    message: &Message<'_>,
    letter: &DeadLetter<'_>,
) -> Outcome {
    let session = conn.open_transaction().await?;
    store_in(conn, session, message, letter).await
}

/// Like [`store`], in a transaction that is already open.
pub(super) async fn store_in<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    mut session: Session<Db>,
    message: &Message<'_>,
    letter: &DeadLetter<'_>,
) -> Outcome {
    if drop_if_discarded(&mut session, message, letter).await? {
        return conn
            .commit_with(session, true)
            .await
            .and(Ok(Finished::Discarded));
    }
    let finished = outcome_of(&mut session, message, letter).await?;
    write(&mut session, message, letter, ExistingEntry::Reopen).await?;
    conn.commit(session).await?;
    report(message, letter);
    Ok(finished)
}

/// Returns the outcome of writing `letter`. A copy of a dead letter, such as a rewind brings, is not a new failure.
async fn outcome_of<Db: InboxDatabase>(
    session: &mut Session<Db>,
    message: &Message<'_>,
    letter: &DeadLetter<'_>,
) -> Outcome {
    let is_copy =
        storing::<Db, _>(message, STORING, session.dead_letters().contains(letter)).await?;
    Ok(Finished::DeadLetter(match is_copy {
        true => DeadLetterReason::Blocked,
        false => letter.reason,
    }))
}

/// Returns `true` if the message is a copy of a discarded one, and needs no dead letter. Its stored row is then deleted.
pub(super) async fn drop_if_discarded<Db: InboxDatabase>(
    session: &mut Session<Db>,
    message: &Message<'_>,
    letter: &DeadLetter<'_>,
) -> Result<bool, Retry> {
    // An operator must learn about the failure of a rerun, and about work that may be incomplete.
    if message.origin.rerun().is_some() || letter.reason == DeadLetterReason::HandlerCommitted {
        return Ok(false);
    }
    let reading = session
        .dead_letters()
        .was_discarded(letter, message.retries_vary);
    let is_discarded = storing::<Db, _>(message, STORING, reading).await?;
    if is_discarded && let Some(row) = message.stored_row() {
        let (consumer, ordering_key) = (&row.consumer, row.kind.ordering_key());
        guarded(
            session
                .messages()
                .remove_leased(consumer, row.lease, ordering_key),
        )
        .await?;
    }
    Ok(is_discarded)
}

/// Writes a dead letter. The row of a stored message or a rerun ends in the same transaction, and an inline message
/// that keeps its ordering key gets one.
pub(super) async fn write<Db: InboxDatabase>(
    session: &mut Session<Db>,
    message: &Message<'_>,
    letter: &DeadLetter<'_>,
    existing: ExistingEntry,
) -> Result<(), Retry> {
    if let Some(row) = message.stored_row() {
        let ending = ending(message, letter.reason);
        guarded(session.messages().end(&[row.lease], ending)).await?;
    } else if let Some(row) = message.rerun_row() {
        // No dead letter blocks a rerun, so it would run again if the process died before the ack.
        guarded(session.messages().lock_leased(row.lease)).await?;
        statement(STORING, session.messages().remove(&[row.lease])).await?;
    }
    let writing = session.store_dead_letter(letter, existing);
    storing::<Db, _>(message, STORING, writing).await?;
    let Some((ordering_key, (consumer, message_id))) =
        place(message, letter.reason).zip(letter.key())
    else {
        return Ok(());
    };
    let (created_at, source, content) = (message.created_at, message.source, message.content);
    let key = ClaimKey {
        consumer,
        message_id,
        created_at,
    };
    let (mut rows, ended) = (
        session.messages(),
        WaitingMessage {
            key,
            source,
            content,
        },
    );
    let ending = rows.end_in_order(&ended, ordering_key, ending(message, letter.reason));
    storing::<Db, _>(message, STORING, ending).await
}

/// Returns the key in which an inline dead letter has a place. One that stored mode would write on receipt has none.
fn place<'m>(message: &'m Message<'_>, reason: DeadLetterReason) -> Option<&'m StoredKey> {
    use DeadLetterReason::{Blocked, Collision, Late};
    let key = message.progress.order.kept_key();
    key.filter(|_| !matches!(reason, Blocked | Collision | Late))
}

fn ending(message: &Message<'_>, reason: DeadLetterReason) -> MessageStatus {
    let blocks = match message.progress.order {
        Order::Head { blocks } => blocks,
        _ => place(message, reason).is_some() && message.spec.is_some_and(HandlerSpec::blocks_key),
    };
    // After a collision, a message with this id was processed.
    if blocks && reason != DeadLetterReason::Collision {
        MessageStatus::Stopped
    } else {
        MessageStatus::Dead
    }
}

pub(super) fn report(message: &Message<'_>, letter: &DeadLetter<'_>) {
    message.counters.record_dead_letter(
        letter.reason,
        letter.text.as_str(),
        letter.key().map(|(_, id)| id),
    );
    let has_row = message.stored_row().is_some() || place(message, letter.reason).is_some();
    let ending = has_row.then(|| ending(message, letter.reason));
    log_dead_letter(letter, ending.map(|it| it == MessageStatus::Stopped));
}

pub(crate) fn log_dead_letter(letter: &DeadLetter<'_>, blocks_ordering_key: Option<bool>) {
    log_limited!(
        error,
        (letter.consumer, letter.reason, letter.text.pattern()),
        consumer = letter.consumer,
        message_id = letter.id.map(|id| shortened(id.id())),
        tenant = letter.tenant,
        source = letter.source,
        reason = letter.reason.as_str(),
        failure = letter.text.masked(),
        attempts = letter.attempts,
        blocks_ordering_key,
        "the message was dead-lettered"
    );
}
