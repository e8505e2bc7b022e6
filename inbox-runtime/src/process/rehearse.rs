//! A rehearsal: claim, handle and fence as on the way of every message, and a rollback in place of the commit.

use std::sync::Arc;

use inbox_core::{
    Claim, ClaimKey, Claims, Envelope, FailureText, InboxDatabase, Incoming, MessageId, RowKey,
    Scan, Session, StoredContent,
};

use super::steps::{Fence, call_once};
use super::worker::Failure;
use crate::connection::{STATEMENT_LIMIT, limited};
use crate::model::{Context, Registered, handler_of_row};
use crate::operate::stored::{Progress, Rehearsal};
use crate::operate::{Access, OperatorError, release, rolled_back};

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
                    let mut session = access.session(&mut kept).await?;
                    let result = transact(cx, handler, &mut session, message).await?;
                    match &result {
                        Err(failure) if failure.spoils_session() => session.close().await,
                        _ => kept = rolled_back(session).await,
                    }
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

/// Leaves the transaction open. The outer error is ours, the inner one the message's.
async fn transact<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    session: &mut Session<Db>,
    message: Incoming<'_>,
) -> sqlx::Result<Result<(), Failure>> {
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
    if let Err(failure) = call_once(cx, handler, session, message).await {
        return Ok(Err(failure));
    }
    let fence = Fence::of_one(key, handler.spec.isolation, session);
    let request = fence.request(false);
    let fencing = tokio::time::timeout(
        cx.settings.commit_timeout,
        session.fence_rehearsal(&request),
    );
    Ok(match fencing.await {
        Ok(answer) => answer.map_err(|answer| fence.failure::<Db>(&answer)),
        Err(_) => Err(Failure::bug(
            "the checks before COMMIT took longer than `commit_timeout`",
        )),
    })
}
