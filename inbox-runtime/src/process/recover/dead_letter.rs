//! Dead-letters a message for a fault of its own: it is invalid, or its handler has failed.

use inbox_core::__internal::{StoredId, stored_id};
use inbox_core::MessageId;
use inbox_core::extract::Tenant;

use super::copies::{collision, late};
use super::hook::Hook;
use super::letter::{STORING, letter, letter_of, replace_claim, report, store, store_under_claim};
use super::reclaim::{reclaim_with, try_claim};
use crate::db::{
    ClaimKey, DeadLetterReason, FailureText, InboxDatabase, Recipients, RowKind, Session,
    UNKNOWN_TENANT,
};
use crate::process::connection::Connection;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::invalid::Invalid;
use crate::process::message::Message;
use crate::process::outcome::{Finished, Outcome};
use crate::process::report::statement;
use crate::process::store::LATE;
use crate::process::taken_id::TakenBy;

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
    let mut letter = letter_of(message, id, reason, text);
    match invalid {
        Invalid::NoTenant(_, id) => {
            let id = id
                .as_ref()
                .map(|id| stored_id(id.as_str(), Some(UNKNOWN_TENANT)));
            (letter.id, letter.tenant) = (id.as_deref().map(StoredId::from_encoded), None);
            return store(conn, message, &letter).await;
        }
        Invalid::NoCreatedAt(_) => return store(conn, message, &letter).await,
        Invalid::NoId(problem) => {
            // A value that imitates the stored id of another tenant's message would block that message.
            let found = problem.found().filter(|found| !found.contains('\x1F'));
            (letter.id, letter.tenant) = (found.map(StoredId::from_encoded), tenant);
            return store(conn, message, &letter).await;
        }
        _ => {}
    }
    let of_row = match message.origin.row().map(|row| &row.kind) {
        Some(RowKind::Unrouted(_, of_row)) => of_row,
        _ => recipients,
    };
    let recipients = Recipients::from_iter(recipients.iter().chain(of_row.iter())).to_string();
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
        Some((session, won)) if won.is_below_watermark && message.own_row().is_none() => {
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
    let last = statement(
        STORING,
        session.attempts().last_failure(member.key(handler)),
    )
    .await?;
    let text = match member.earlier().all().saturating_sub(failures) {
        0 => last,
        // The run that lost the lease to this process may not have been counted yet, and then looks like a crash.
        _ if last.is_of_blocked_thread() => last,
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
