//! Writes dead letters. Writing one twice is harmless, so any error simply leads to a retry.

use inbox_core::__internal::{IdProblem, StoredId, stored_id};
use inbox_core::MessageId;
use inbox_core::extract::{
    InvalidCreatedAt, InvalidTenant, InvalidTime, Tenant, UnreadablePayload,
};

use super::hook::Hook;
use super::reclaim::{commit_without_claim, reclaim, reclaim_with, try_claim};
use crate::db::{
    ClaimKey, ClaimOutcome, DeadLetter, DeadLetterReason, Difference, ExistingEntry, FailureText,
    InboxDatabase, MessageStatus, Recipients, RowKind, Session, StoreOutcome, StoredCopy,
    UNKNOWN_TENANT, WaitingMessage,
};
use crate::log_limit::log_limited;
use crate::log_mask::shortened;
use crate::process::blocking;
use crate::process::connection::Connection;
use crate::process::failure::Blocked;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::message::Message;
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::{guarded, statement, storing};
use crate::process::taken_id::TakenBy;
use crate::process::transform::TransformError;

const STORING: &str = "storing the dead letter";

pub(crate) const LATE: &str = "the message was created before the consumer's retention began, so it may be a \
    duplicate whose claim was purged; check the data, then discard it or force a replay";

/// The reason why a message cannot be given to a handler.
#[derive(Clone)]
pub(crate) enum Invalid {
    NoHandler(String),
    /// The headers in its row are corrupted.
    UnreadableRow(String),
    UnreadableType(UnreadablePayload),
    Untransformed(TransformError),
    /// Includes the producer's id, if that is valid.
    NoTenant(InvalidTenant, Option<MessageId>),
    NoId(IdProblem),
    NoCreatedAt(InvalidCreatedAt),
    /// The message lacks a value that its stored handler needs to schedule it.
    Incomplete(DeadLetterReason, String),
}

impl Invalid {
    pub(crate) fn text(&self) -> FailureText {
        match self {
            Self::NoHandler(text) | Self::UnreadableRow(text) | Self::Incomplete(_, text) => {
                FailureText::new(text)
            }
            Self::UnreadableType(why) => {
                FailureText::new(format_args!("the type cannot be read: {why}"))
            }
            Self::Untransformed(error) => FailureText::new(error.text()),
            Self::NoTenant(problem, _) => FailureText::new(problem),
            Self::NoId(problem) => FailureText::new(problem),
            Self::NoCreatedAt(problem) => FailureText::new(problem),
        }
    }

    pub(crate) const fn reason(&self) -> DeadLetterReason {
        match self {
            Self::NoHandler(_) | Self::UnreadableRow(_) => DeadLetterReason::UnknownType,
            Self::UnreadableType(_) => DeadLetterReason::Undecodable,
            Self::Untransformed(_) => DeadLetterReason::Rejected,
            Self::NoTenant(..) => DeadLetterReason::InvalidTenant,
            Self::NoId(_) => DeadLetterReason::InvalidId,
            Self::NoCreatedAt(_) => DeadLetterReason::InvalidCreatedAt,
            Self::Incomplete(reason, _) => *reason,
        }
    }
}

impl From<InvalidTime> for Invalid {
    fn from(why: InvalidTime) -> Self {
        Self::Incomplete(DeadLetterReason::InvalidTime, why.to_string())
    }
}

/// Dead-letters a message that cannot be given to a handler. `id` and `tenant` are set if they are valid.
///
/// If the message has no consumer, a replay offers it to the `recipients` of its source.
pub(crate) async fn dead_letter_invalid<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    message: &Message<'_>,
    id: Option<MessageId>,
    tenant: Option<Tenant>,
    invalid: &Invalid,
    text: &FailureText,
    recipients: &Recipients,
) -> Outcome {
    let tenant = match &id {
        Some(id) => id.tenant(),
        None => tenant.as_ref().map(Tenant::as_str),
    };
    let id = id.as_ref().map(MessageId::stored);
    let reason = invalid.reason();
    match invalid {
        Invalid::NoTenant(_, id) => {
            let id = id
                .as_ref()
                .map(|id| stored_id(id.as_str(), Some(UNKNOWN_TENANT)));
            let mut letter = letter_of(message, None, reason, text);
            letter.id = id.as_deref().map(StoredId::from_encoded);
            return store(conn, message, &letter).await;
        }
        Invalid::NoCreatedAt(_) => {
            let letter = letter_of(message, id, reason, text);
            return store(conn, message, &letter).await;
        }
        Invalid::NoId(problem) => {
            // A value that imitates the stored id of another tenant's message would block that message.
            let found = problem
                .found()
                .filter(|found| !found.contains('\x1F'))
                .map(StoredId::from_encoded);
            let mut letter = letter_of(message, found, reason, text);
            letter.tenant = tenant;
            return store(conn, message, &letter).await;
        }
        _ => {}
    }
    let of_row = match message.row.map(|row| &row.kind) {
        Some(RowKind::Unrouted(_, of_row)) => of_row,
        _ => recipients,
    };
    let recipients = Recipients::from_iter(recipients.iter().chain(of_row.iter())).to_string();
    let mut letter = letter_of(message, id, reason, text);
    letter.tenant = tenant;
    letter.recipients = letter.consumer.is_none().then_some(&recipients);
    let (Some(consumer), Some(message_id)) = (letter.consumer, id) else {
        return store(conn, message, &letter).await;
    };
    // The message belongs to one consumer, which may have processed a copy.
    let key = ClaimKey {
        consumer,
        message_id,
        created_at: message.created_at,
    };
    match try_claim(conn, &conn.cx.begin, key, message).await? {
        Some((
            session,
            ClaimOutcome::Won {
                is_below_watermark: true,
                ..
            },
        )) if message.own_row().is_none() => {
            let text = FailureText::new(format!("{LATE}; also, {}", text.as_str()));
            let letter = letter_of(message, id, DeadLetterReason::Late, &text);
            store_under_claim(conn, session, message, key, letter).await
        }
        Some((session, _)) => store_under_claim(conn, session, message, key, letter).await,
        None => {
            let claim = conn.confirm_claim(key).await?;
            match message.collides(claim.difference(message.content)) {
                Some(how) => collision(conn, message, message_id, TakenBy::Message(how)).await,
                None => Ok(Finished::Duplicate),
            }
        }
    }
}

/// Finishes a message that was not stored, because its id is known.
pub(crate) async fn finish_copy<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    message: &Message<'_>,
    key: ClaimKey<'_>,
    known: StoredCopy,
) -> Outcome {
    match (known.is_dead, message.collides(known.difference)) {
        (false, None) => Ok(Finished::Duplicate),
        (false, Some(how)) => collision(conn, message, key.message_id, TakenBy::Message(how)).await,
        (true, None) => {
            let mut session = conn.open_transaction().await?;
            take_copy(&mut session, message, key).await?;
            conn.commit(session).await.and(Ok(Finished::Duplicate))
        }
        (true, Some(how)) => {
            let mut session = conn.open_transaction().await?;
            let (mut rows, source, content) = (session.messages(), message.source, message.content);
            let received = [WaitingMessage {
                key,
                source,
                content,
            }];
            let found = statement(STORING, rows.look_again(key.consumer, &received)).await?;
            if found != [StoreOutcome::Known(known)] {
                conn.roll_back(session).await;
                return Err(Retry::ALONE);
            }
            let text = TakenBy::DeadLetter(how).explain();
            let letter = letter_of(
                message,
                Some(key.message_id),
                DeadLetterReason::Blocked,
                &text,
            );
            store_in(conn, session, message, &letter).await
        }
    }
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

/// Dead-letters a message that has failed for the last time, together with the changes of its dead-letter hook.
pub(super) async fn failed<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<'_>,
    reason: DeadLetterReason,
    failure: &FailureText,
) -> Outcome {
    let (cx, key) = (conn.cx, member.key(handler));
    let mut hook = Hook::new(handler, member, reason);
    // If the hook fails, the transaction is repeated, and eventually without it.
    loop {
        let begin = if hook.is_due() {
            &handler.begin
        } else {
            &cx.begin
        };
        let mut session = reclaim_with(conn, begin, handler, member).await?;
        if member.is_late() {
            return late(conn, handler, member, session).await;
        }
        let (text, message) = (hook.annotate(failure), &member.message);
        let mut letter = letter(member, reason, &text);
        replace_claim(&mut session, message, key, &mut letter).await?;
        if hook.commit(conn, session, member, &letter).await? {
            report(message, &letter);
            return Ok(Finished::DeadLetter(reason));
        }
    }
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

/// Finishes a message that was not stored, because it is below the watermark.
pub(crate) async fn dead_letter_late<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    message: Message<'_>,
    id: &MessageId,
) -> Outcome {
    let member = &mut Member::new(message, id);
    let session = reclaim(conn, handler, member).await?;
    late(conn, handler, member, session).await
}

pub(super) async fn undecodable<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &Member<'_>,
    session: Session<Db>,
    text: &FailureText,
) -> Outcome {
    let letter = letter(member, DeadLetterReason::Undecodable, text);
    store_under_claim(conn, session, &member.message, member.key(handler), letter).await
}

/// Dead-letters a message whose claim found no attempts left, because it crashed, blocked its thread or waited for its
/// hook.
pub(super) async fn exhausted<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<'_>,
    mut session: Session<Db>,
) -> Outcome {
    let failures = member.counted().attempts;
    let last = statement(STORING, session.last_failure(member.key(handler))).await?;
    let text = match member.earlier().all().saturating_sub(failures) {
        0 => last,
        // The run that lost the lease to this process may not have been counted yet, and then looks like a crash.
        _ if blocking::is_cause(&last) => last,
        crashes => FailureText::new(format!(
            "{crashes} attempts ended because the process died (it crashed, aborted, ran out of memory or was \
             killed), and {failures} failed"
        )),
    };
    let reason = DeadLetterReason::AttemptsExhausted;
    if handler.hooks.dead_letter.is_some() {
        conn.roll_back(session).await;
        return failed(conn, handler, member, reason, &text).await;
    }
    let letter = letter(member, reason, &text);
    store_under_claim(conn, session, &member.message, member.key(handler), letter).await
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
        && message.row.is_none()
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

/// Dead-letters a message whose handler ran its own COMMIT. The work may be incomplete, so an operator has to decide.
pub(super) async fn handler_committed<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    member: &Member<'_>,
    failure: &FailureText,
) -> Outcome {
    let text = FailureText::new(format!(
        "the handler committed the inbox transaction itself with a raw COMMIT, while handling this message or another \
         in the same transaction; its work may be incomplete, and will not be repeated. {}",
        failure.as_str()
    ));
    let letter = letter(member, DeadLetterReason::HandlerCommitted, &text);
    store(conn, &member.message, &letter).await
}

fn letter_of<'a>(
    message: &'a Message<'_>,
    id: Option<StoredId<'a>>,
    reason: DeadLetterReason,
    text: &'a FailureText,
) -> DeadLetter<'a> {
    let mut letter = DeadLetter::new(message.source, message.content, reason, text);
    letter.consumer = message.consumer();
    letter.waited_in = message.row.and_then(|row| row.kind.unidentified());
    letter.handler = message.spec.map(|spec| spec.name);
    letter.id = id;
    letter.tenant = id.and_then(StoredId::tenant);
    letter.created_at = message.created_at;
    letter.rerun = message.rerun;
    letter
}

fn letter<'a>(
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
async fn store_under_claim<Db: InboxDatabase>(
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
async fn replace_claim<Db: InboxDatabase>(
    session: &mut Session<Db>,
    message: &Message<'_>,
    key: ClaimKey<'_>,
    letter: &mut DeadLetter<'_>,
) -> Result<(), Retry> {
    if letter.reason != DeadLetterReason::AttemptsExhausted {
        // This failure has not been counted yet.
        let counting = session.record_failure(key, letter.text, message.history.has_open_start);
        letter.attempts = statement(STORING, counting).await?;
    }
    write(session, message, letter, ExistingEntry::Reopen).await?;
    statement("deleting the claim", session.withdraw_claim(key)).await
}

/// Stores a dead letter for a message that cannot be claimed.
async fn store<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    message: &Message<'_>,
    letter: &DeadLetter<'_>,
) -> Outcome {
    let session = conn.open_transaction().await?;
    store_in(conn, session, message, letter).await
}

/// Like [`store`], in a transaction that is already open.
async fn store_in<Db: InboxDatabase>(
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
async fn drop_if_discarded<Db: InboxDatabase>(
    session: &mut Session<Db>,
    message: &Message<'_>,
    letter: &DeadLetter<'_>,
) -> Result<bool, Retry> {
    // An operator must learn about the failure of a rerun, and about work that may be incomplete.
    if message.rerun.is_some() || letter.reason == DeadLetterReason::HandlerCommitted {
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

/// Writes a dead letter. The row of a stored message or a rerun ends in the same transaction.
async fn write<Db: InboxDatabase>(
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
        guarded(session.messages().hold(row.lease)).await?;
        statement(STORING, session.messages().remove(&[row.lease])).await?;
    }
    let writing = session.store_dead_letter(letter, existing);
    storing::<Db, _>(message, STORING, writing).await
}

fn ending(message: &Message<'_>, reason: DeadLetterReason) -> MessageStatus {
    let has_key = !message.history.is_early;
    // After a collision, a message with this id was processed.
    if has_key && message.blocks_ordering_key && reason != DeadLetterReason::Collision {
        MessageStatus::Stopped
    } else {
        MessageStatus::Dead
    }
}

fn report(message: &Message<'_>, letter: &DeadLetter<'_>) {
    message.counters.record_dead_letter(
        letter.reason,
        letter.text.as_str(),
        letter.key().map(|(_, id)| id),
    );
    let ending = message.stored_row().map(|_| ending(message, letter.reason));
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
