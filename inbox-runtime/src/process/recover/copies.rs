//! Finishes a message whose id is or may be known: a copy is dropped, and any other message gets a dead letter.

use futures_util::FutureExt as _;
use inbox_core::__internal::StoredId;
use inbox_core::MessageId;

use super::letter::{
    STORING, drop_if_discarded, letter, letter_of, store, store_in, store_under_claim, write,
};
use super::reclaim::{commit_without_claim, reclaim};
use crate::db::{
    ClaimKey, DeadLetterReason, Difference, ExistingEntry, FailureText, InboxDatabase, Session,
    StoreOutcome, WaitingMessage,
};
use crate::log_limit::log_limited;
use crate::process::connection::Connection;
use crate::process::failure::Blocked;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::message::Message;
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::{statement, storing};
use crate::process::store::{LATE, refusal};
use crate::process::taken_id::TakenBy;

/// Finishes a delivery that was not stored. It gets its own transaction, so that it does not delay its batch.
pub(crate) async fn finish_unstored<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    message: Message<'_>,
    id: &MessageId,
    found: StoreOutcome,
) -> Outcome {
    let member = &mut Member::new(message, id);
    let (key, message) = (member.key(handler), &member.message);
    let outcome = match found {
        StoreOutcome::Taken(how) if message.collides(Some(how)).is_none() => StoreOutcome::Copy,
        StoreOutcome::Blocked(how) if message.collides(Some(how)).is_none() => {
            StoreOutcome::CopyOfDeadLetter
        }
        found => found,
    };
    let mut session = match outcome {
        StoreOutcome::Stored | StoreOutcome::Copy => return Ok(Finished::Duplicate),
        // The claim excludes a process that runs a copy inline.
        StoreOutcome::Late => {
            let session = reclaim(conn, handler, member).boxed().await?;
            return late(conn, handler, member, session).boxed().await;
        }
        _ => conn.open_transaction().await?,
    };
    let Some((reason, text)) = refusal(outcome) else {
        take_copy(&mut session, message, key).await?;
        return conn.commit(session).await.and(Ok(Finished::Duplicate));
    };
    if reason == DeadLetterReason::Blocked {
        let (mut rows, source, content) = (session.messages(), message.source, message.content);
        let received = [WaitingMessage {
            key,
            source,
            content,
        }];
        if statement(STORING, rows.look_again(key.consumer, &received)).await? != [found] {
            conn.roll_back(session).await;
            return Err(Retry::ALONE);
        }
    }
    let letter = letter_of(message, Some(key.message_id), reason, &text);
    store_in(conn, session, message, &letter).await
}

/// Updates the dead letter of a message from a copy that needs no entry of its own.
async fn take_copy<Db: InboxDatabase>(
    session: &mut Session<Db>,
    message: &Message<'_>,
    key: ClaimKey<'_>,
) -> Result<(), Retry> {
    let letters = session.dead_letters();
    let taking = letters.take_copy(key, message.source, message.content, message.retries_vary);
    storing::<Db, _>(message, STORING, taking).await
}

/// Dead-letters a late message. A copy that is already waiting or dead-lettered stays as it is, because that copy
/// was checked in time.
pub(super) async fn late<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<'_>,
    mut session: Session<Db>,
) -> Outcome {
    let (key, text, message) = (member.key(handler), FailureText::new(LATE), &member.message);
    let letter = letter(member, DeadLetterReason::Late, &text);
    let finished = match member.stored_copy() {
        None => return store_under_claim(conn, session, message, key, letter).await,
        Some(Blocked::Parked) => return parked_already(conn, handler, member, session).await,
        Some(_) if drop_if_discarded(&mut session, message, &letter).await? => Finished::Discarded,
        Some(_) => {
            write(&mut session, message, &letter, ExistingEntry::Leave).await?;
            Finished::DeadLetter(letter.reason)
        }
    };
    commit_without_claim(conn, session, key)
        .await
        .and(Ok(finished))
}

/// Finishes a message whose id has a dead letter. A copy changes nothing, and another message gets its own entry.
pub(super) async fn blocked<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<'_>,
    mut session: Session<Db>,
) -> Outcome {
    let (key, message) = (member.key(handler), &member.message);
    let comparing = session.dead_letters().lock_blocking(key, message.content);
    // The claim may have waited for a replay, which the snapshot of a repeatable read does not show.
    let Some(difference) = statement(STORING, comparing).await? else {
        conn.roll_back(session).await;
        return Err(Retry::ALONE);
    };
    let text = TakenBy::DeadLetter(difference).explain();
    let letter = letter(member, DeadLetterReason::Blocked, &text);
    if drop_if_discarded(&mut session, message, &letter).await? {
        return commit_without_claim(conn, session, key)
            .await
            .and(Ok(Finished::Discarded));
    }
    // If retries vary, any payload is a copy. A leased row is still written, so that it ends.
    let advice = if message.retries_vary
        && difference == Difference::Payload
        && message.origin.row().is_none()
    {
        take_copy(&mut session, message, key).await?;
        ". Retries vary, so a correction counts as a copy too. To send one, run `discard --forget` first"
    } else {
        write(&mut session, message, &letter, ExistingEntry::Leave).await?;
        ""
    };
    commit_without_claim(conn, session, key).await?;
    log_limited!(
        warn,
        handler.spec.consumer,
        "the message was not run because its id has an open dead letter; find that with `inbox dead-letters list \
         --message-id ..` and replay it{advice}"
    );
    Ok(Finished::DeadLetter(DeadLetterReason::Blocked))
}

/// Finishes a message whose id is already parked. A copy is dropped, because the parked one will be tried.
pub(super) async fn parked_already<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<'_>,
    mut session: Session<Db>,
) -> Outcome {
    let (key, message) = (member.key(handler), &member.message);
    let mut rows = session.messages();
    let comparing = rows.difference_from_unfinished(key, message.content);
    let difference = statement("reading the parked message", comparing).await?;
    // Unlike a rollback, this makes the parked copy durable.
    commit_without_claim(conn, session, key).await?;
    // If the row has ended meanwhile, nothing shows that this was a copy of it.
    match message.collides(difference.ok_or(Retry::ALONE)?) {
        Some(how) => collision(conn, message, key.message_id, TakenBy::Message(how)).await,
        None => Ok(Finished::Parked),
    }
}

/// Dead-letters a message whose id belongs to another one, which was processed, is waiting or has run a step.
pub(super) async fn collision<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    message: &Message<'_>,
    id: StoredId<'_>,
    taken_by: TakenBy,
) -> Outcome {
    let text = taken_by.explain();
    let letter = letter_of(message, Some(id), DeadLetterReason::Collision, &text);
    store(conn, message, &letter).await
}
