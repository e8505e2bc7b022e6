//! A dry run: the handle and fence stages of a real delivery, followed by a rollback.

use std::iter::once;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::__private::stored_id;
use inbox_core::{Incoming, MessageId};

use super::connection::Connection;
use super::context::Context;
use super::failure::{Abort, Blocked, Failure};
use super::group::Group;
use super::handler::{Registered, takes_type};
use super::message::{History, Message};
use super::stages::{Fence, handle};
use super::suspended::{Request, Suspended};
use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::{Claim, ClaimKey, Claims, Content, FailureText, InboxDatabase, RowKey, Session};

/// Runs the handler of one stored message and rolls back. The inner error says why the message would fail.
pub(crate) async fn dry_run<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handlers: &[Arc<Registered<Db>>],
    row: &RowKey,
    source: &str,
    content: Content<'_>,
) -> sqlx::Result<Result<(), FailureText>> {
    let (handler, id) = match identify(handlers, row, content) {
        Ok(identified) => identified,
        Err(text) => return Ok(Err(text)),
    };
    // The fence needs a claim. A random id avoids touching the real claim or blocking a worker.
    let random = format!("dry-run:{:032x}", fastrand::u128(..));
    let random = stored_id(&random, id.tenant());
    let key = ClaimKey::new(handler.consumer.as_str(), &random);
    let claims = Claims {
        begin: &handler.begin,
        claims: &[Claim::new(key, content)],
        gives_way: false,
    };
    let (cx, mut session) = (conn.cx, conn.take_or_open().await?);
    let limit = cx.settings.claim_timeout + STATEMENT_LIMIT;
    let claimed = limited(limit, "the claim", session.begin_dry_run(&claims)).await?;

    let history = &mut History::default();
    let message = Message {
        // Like a replay, it must not repeat outgoing ids that the handler may have saved in a unique column.
        rerun: Some("dry-run"),
        ..Message::new(content, source, &handler.counters, history)
    };
    let mut group = Group::new(handler, once((message, &id)), false, None);
    group.note_claims(claimed);
    let mut suspended = None;
    if handler.spec.has_steps {
        let message = group.members[0].incoming(cx, handler);
        suspended = Some(recall_steps(cx, handler, &mut session, message).await?);
    }
    Ok(match handle(conn, &mut group, session, suspended).await {
        Ok(session) => fence(conn, handler, session, key).await,
        Err(Abort::Failed(failure)) => Err(failure.text),
        Err(Abort::Blocked(Blocked::Undecodable(text), session)) => {
            conn.roll_back(*session).await;
            Err(text)
        }
        Err(_) => Err(FailureText::new("the handler was interrupted")),
    })
}

fn identify<'a, Db: InboxDatabase>(
    handlers: &'a [Arc<Registered<Db>>],
    row: &RowKey,
    content: Content<'_>,
) -> Result<(&'a Registered<Db>, MessageId), FailureText> {
    let id = MessageId::from_stored(&row.message_id).map_err(FailureText::new)?;
    let type_name = content.message_type();
    let handler = handlers
        .iter()
        .find(|it| it.spec.consumer == row.consumer && takes_type(&it.spec, type_name.as_deref()))
        .ok_or_else(|| FailureText::new("this inbox has no handler for its consumer and type"))?;
    Ok((handler, id))
}

/// Runs a handler up to its transaction, using the stored results of its steps. Makes no external call.
async fn recall_steps<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    session: &mut Session<Db>,
    message: Incoming<'_>,
) -> sqlx::Result<Box<Suspended<Db>>> {
    let key = ClaimKey::new(handler.consumer.as_str(), message.id().stored());
    let mut suspended = Suspended::new(cx, handler, message).await;
    while let Some(request) = suspended.run(cx, Instant::now() + STATEMENT_LIMIT).await {
        let Request::Start(step, reply) = request else {
            continue;
        };
        match limited(
            STATEMENT_LIMIT,
            "reading a step",
            session.steps(key).result(&step),
        )
        .await?
        {
            None => suspended.fail(format!(
                "the step {step:?} has no stored result, and a dry run makes no calls"
            )),
            remembered => _ = reply.send(remembered),
        }
    }
    Ok(suspended)
}

/// Finds out whether the transaction would commit, and rolls it back.
async fn fence<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    mut session: Session<Db>,
    claim: ClaimKey<'_>,
) -> Result<(), FailureText> {
    let fence = Fence::of_one(claim, handler.spec.isolation, &session);
    let (request, limit) = (fence.request(), conn.cx.settings.commit_timeout);
    let result = match tokio::time::timeout(limit, session.fence_dry_run(&request)).await {
        Ok(result) => result.map_err(|outcome| fence.failure::<Db>(&outcome)),
        Err(_) => Err(Failure::bug(
            "the checks before COMMIT took longer than `commit_timeout`",
        )),
    };
    if result.as_ref().is_err_and(Failure::spoils_session) {
        session.close().await;
    } else {
        conn.roll_back(session).await;
    }
    result.map_err(|failure| failure.text)
}
