//! A rehearsal: claim, handle and fence as on the way of every message, and a rollback in place of the commit.

use std::sync::Arc;
use std::time::Instant;

use inbox_core::{
    Claim, ClaimKey, Claims, Envelope, FailureText, InboxDatabase, Incoming, MessageId, RowKey,
    Scan, Session, StoredContent,
};

use super::steps::{Fence, call};
use super::worker::{Asked, Begun, Failure, Unhandled};
use crate::admin::stored::{Progress, Rehearsal};
use crate::admin::{Access, OperatorError, release, rolled_back};
use crate::connection::{STATEMENT_LIMIT, limited};
use crate::model::{Context, Registered, handler_of_row};

/// How many messages are in memory at a time.
const AT_ONCE: usize = 32;

pub(crate) async fn rehearse<Db: InboxDatabase>(
    cx: &Context<Db>,
    handlers: &[Arc<Registered<Db>>],
    mut scan: Scan<'_>,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<Rehearsal, OperatorError> {
    let access = Access::of(cx);
    let total = access.measure(&mut scan).await?;
    let mut report = Rehearsal::default();
    loop {
        let batch = access.next_rows(&scan, AT_ONCE).await?;
        let Some(last) = batch.last() else {
            return Ok(report);
        };
        scan.continue_after(last);
        let mut kept = None;
        for (row, content) in access
            .read_rows(|rows, _| Box::pin(rows.contents(&batch)))
            .await?
        {
            let result = match identify(handlers, &row, &content) {
                Err(text) => Err(text),
                Ok((handler, id, envelope)) => {
                    let message = Incoming::new(
                        envelope,
                        &id,
                        &handler.consumer,
                        &content.source,
                        1,
                        &cx.state,
                    );
                    let session = access.session(&mut kept).await?;
                    let result;
                    (kept, result) = transact(cx, handler, session, message).await?;
                    result.map_err(|failure| failure.text)
                }
            };
            report.note(row, result);
            let done = report.tried;
            progress(Progress { done, total });
        }
        release(kept).await;
    }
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
        message_id: &format!("rehearsal:{:032x}", fastrand::u128(..)),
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
        let begun = recall_steps(cx, handler, &mut session, message).await?;
        (session, called) = match begun.finish(cx, session).await {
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
) -> sqlx::Result<Box<Begun<Db>>> {
    let key = ClaimKey {
        consumer: handler.consumer.as_str(),
        message_id: message.id().as_str(),
    };
    let mut begun = Begun::new(cx, handler, message).await;
    while let Some(asked) = begun.run(cx, Instant::now() + STATEMENT_LIMIT).await {
        let Asked::Start(step, reply) = asked else {
            continue;
        };
        match limited(
            STATEMENT_LIMIT,
            "reading a step",
            session.steps(key).answer(&step),
        )
        .await?
        {
            None => begun.fail(format!(
                "the step {step:?} has no answer yet, and a rehearsal makes no call"
            )),
            remembered => _ = reply.send(remembered),
        }
    }
    Ok(begun)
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
