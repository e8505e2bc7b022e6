//! A dry run: claims, handles and fences like a real delivery, then rolls back.

use std::sync::Arc;
use std::time::Instant;

use inbox_core::{Envelope, Incoming, MessageId};

use super::call::Unhandled;
use super::context::Context;
use super::failure::Failure;
use super::handler::{Registered, handler_of_row};
use super::stages::{Fence, call};
use super::suspended::{Request, Suspended};
use crate::connection::{STATEMENT_LIMIT, limited, reuse_or_open, rolled_back};
use crate::db::{
    Claim, ClaimKey, Claims, FailureText, InboxDatabase, RowKey, Session, StoredContent,
};

/// Runs the handler of one stored message and rolls back. The inner error says why the message would fail.
///
/// Uses the session in `kept` or opens one, and leaves it there if it can be used again.
pub(crate) async fn dry_run<Db: InboxDatabase>(
    cx: &Context<Db>,
    handlers: &[Arc<Registered<Db>>],
    kept: &mut Option<Session<Db>>,
    row: &RowKey,
    content: &StoredContent,
) -> sqlx::Result<Result<(), FailureText>> {
    let (handler, id, envelope) = match identify(handlers, row, content) {
        Ok(identified) => identified,
        Err(text) => return Ok(Err(text)),
    };
    let message = Incoming::new(
        envelope,
        &id,
        &handler.consumer,
        &content.source,
        1,
        &cx.state,
    );
    let session = reuse_or_open(kept, &cx.pool, &cx.layout).await?;
    let result;
    (*kept, result) = transact(cx, handler, session, message).await?;
    Ok(result.map_err(|failure| failure.text))
}

fn identify<'a, Db: InboxDatabase>(
    handlers: &'a [Arc<Registered<Db>>],
    row: &RowKey,
    content: &'a StoredContent,
) -> Result<(&'a Registered<Db>, MessageId, &'a Envelope), FailureText> {
    let envelope = content.envelope.as_ref().map_err(FailureText::new)?;
    let id = MessageId::new(&row.message_id).map_err(FailureText::new)?;
    let type_name = envelope.type_name();
    let handler = handler_of_row(
        handlers,
        |handler| &handler.spec,
        &row.consumer,
        &content.source,
        type_name.as_deref(),
    )
    .ok_or_else(|| FailureText::new("this inbox has no handler for its consumer and type"))?;
    Ok((handler, id, envelope))
}

/// Rolls back, and returns the session if it can be used again. The outer error is ours, the inner one the message's.
async fn transact<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    mut session: Session<Db>,
    message: Incoming<'_>,
) -> sqlx::Result<(Option<Session<Db>>, Result<(), Failure>)> {
    // The fence needs a claim. A made-up one leaves that of the message alone, and keeps no worker waiting.
    let key = ClaimKey {
        consumer: handler.consumer.as_str(),
        message_id: &format!("dry-run:{:032x}", fastrand::u128(..)),
    };
    let nothing = Envelope::default();
    let claims = Claims {
        begin: &handler.begin,
        claims: &[Claim::new(key, &nothing)],
    };
    let limit = cx.settings.claim_timeout + STATEMENT_LIMIT;
    limited(limit, "the claim", session.begin_rehearsal(&claims)).await?;
    let called;
    if handler.spec.has_steps {
        let suspended = recall_steps(cx, handler, &mut session, message).await?;
        (session, called) = match suspended.finish(cx, session).await {
            Ok(finished) => finished,
            Err(failure) => return Ok((None, Err(failure))),
        };
    } else {
        called = call(cx, handler, &mut session, &[message]).await;
    }
    let result = match called {
        Ok(_) => check(cx, handler, &mut session, key).await,
        Err(Unhandled::Failed(failure)) => Err(failure),
        Err(Unhandled::Undecodable(text)) => Err(Failure::of_handler(text.as_str())),
        Err(Unhandled::SomeUndecodable(_)) => {
            Err(Failure::of_handler("the payload cannot be decoded"))
        }
        // As a bug, so that the session is closed: it may be in the middle of a statement.
        Err(Unhandled::TimedOut | Unhandled::CutOff) => {
            Err(Failure::bug(Failure::too_slow(&handler.spec).text.as_str()))
        }
    };
    if result.as_ref().is_err_and(Failure::spoils_session) {
        session.close().await;
        return Ok((None, result));
    }
    Ok((rolled_back(session).await, result))
}

/// Runs a handler up to its transaction with the answers that are remembered. No call is made.
async fn recall_steps<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    session: &mut Session<Db>,
    message: Incoming<'_>,
) -> sqlx::Result<Box<Suspended<Db>>> {
    let key = ClaimKey {
        consumer: handler.consumer.as_str(),
        message_id: message.id().as_str(),
    };
    let mut suspended = Suspended::new(cx, handler, message).await;
    while let Some(request) = suspended.run(cx, Instant::now() + STATEMENT_LIMIT).await {
        let Request::Start(step, reply) = request else {
            continue;
        };
        match limited(
            STATEMENT_LIMIT,
            "reading a step",
            session.steps(key).answer(&step),
        )
        .await?
        {
            None => suspended.fail(format!(
                "the step {step:?} has no answer yet, and a dry run makes no call"
            )),
            remembered => _ = reply.send(remembered),
        }
    }
    Ok(suspended)
}

/// Finds out whether the transaction would commit.
async fn check<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    session: &mut Session<Db>,
    claim: ClaimKey<'_>,
) -> Result<(), Failure> {
    let fence = Fence::of_one(claim, handler.spec.isolation, session);
    let request = fence.request(false);
    let fencing = tokio::time::timeout(
        cx.settings.commit_timeout,
        session.fence_rehearsal(&request),
    );
    match fencing.await {
        Ok(answer) => answer.map_err(|answer| fence.failure::<Db>(&answer)),
        Err(_) => Err(Failure::bug(
            "the checks before COMMIT took longer than `commit_timeout`",
        )),
    }
}
