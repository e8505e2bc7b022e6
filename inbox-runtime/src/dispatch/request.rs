//! Decides what a waiting [`Peer`] is told, which is an API client or the sender of a webhook.
//!
//! A client acts on its reply, for example by paying another way. Its request therefore passes through the usual
//! stages, but a failure is returned to it, instead of being recorded and retried in the background.
//!
//! `process/` does not know about requests. It gets `Options` for the claim, and a `Recovery` that replies where the
//! usual one writes. A reply is sent together with the ack or nack, never before, and a pass that does not finish
//! discards its response.

use std::iter::once;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::__internal::PayloadHash;
use inbox_core::adapter::{Disposition, Peer, Reply, Settle, SettleToken};
use inbox_core::handler::Response;
use inbox_core::{Envelope, MessageId};

use super::dispatcher::Dispatcher;
use super::job::{Job, Status};
use crate::db::{ClaimKey, DeadLetterReason, FailureText, InboxDatabase, Session};
use crate::log_limit::log_limited;
use crate::observe::Event;
use crate::process::{
    Action, Blocked, Cause, Connection, Failure, Finished, Group, Invalid, MayStart, NoLookahead,
    Options, Outcome, Recorder, Recovery, Registered, Retry, SavedResponse, process, statement,
};
use crate::routing::Route;

const TOO_OLD: &str = "the request is too old to be checked for duplicates";

/// Makes one pass for a client's request, and prepares the reply.
pub(super) async fn run<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    job: &mut Job<Db>,
    id: &MessageId,
    may_start: MayStart<'_>,
) -> Outcome {
    let (saved, key) = (SavedResponse::default(), handler.key(id, job.created_at()));
    let mut refusal = Refusal(Reply::Failed);
    let mut message = job.message();
    message.options = Options {
        payload_hash: hash_with_target(message.content.original),
        // The client should learn immediately that a copy is in flight. A single writer's lock does not indicate that.
        has_short_claim_timeout: Db::MAX_CONCURRENCY != Some(1),
        fails_on_collision: true,
        response: Some(&saved),
    };
    let group = Group::new(handler, once((message, id)), false, None, may_start);
    let outcome = process(conn, group, &mut NoLookahead, &mut refusal).await[0];
    let response = match outcome {
        Ok(Finished::Processed) => saved.into_inner(),
        Ok(Finished::Duplicate) => load_response(conn, key).await,
        // The handler ran its own COMMIT and was dead-lettered, so its work may be incomplete.
        Ok(_) => Err(Retry::REFUSED),
        Err(retry) => Err(retry),
    };
    let (reply, outcome) = match response {
        Ok(response) => (Reply::Response(response), outcome),
        Err(Retry::REFUSED) => (refusal.0, Err(Retry::REFUSED)),
        Err(retry) => return Err(retry),
    };
    job.reply = Some(Box::new(reply));
    outcome
}

/// Reads the original response for a duplicate.
async fn load_response<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    key: ClaimKey<'_>,
) -> Result<Response, Retry> {
    let mut session = conn.session().await?;
    let stored = statement("reading the stored response", session.response(key)).await?;
    conn.keep(session);
    stored.ok_or_else(|| {
        log_limited!(
            error,
            (),
            consumer = key.consumer,
            message_id = key.message_id.id(),
            "the claim has no stored response; either another source made it, or its handler ran its own COMMIT"
        );
        Retry::REFUSED
    })
}

/// Makes a request for another method or URL differ like one with another payload.
fn hash_with_target(request: &Envelope) -> Option<PayloadHash> {
    let target = request.key.as_ref()?;
    let of_payload = PayloadHash::of(&request.payload);
    Some(PayloadHash::of(
        &[of_payload.as_bytes(), target.as_bytes()].concat(),
    ))
}

/// The recovery that writes nothing. It holds the reply for a pass that ends with [`Retry::REFUSED`].
struct Refusal(Reply);

impl Refusal {
    fn refuse(&mut self, reply: Reply) -> Outcome {
        self.0 = reply;
        Err(Retry::REFUSED)
    }
}

#[async_trait]
impl<Db: InboxDatabase> Recovery<Db> for Refusal {
    async fn failed(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
        action: Action,
        failure: &Failure,
    ) -> Outcome {
        let text = &failure.text;
        let action = match action {
            // The client would conclude from a rejection that nothing was written.
            Action::DeadLetter(DeadLetterReason::EscapedWrites) => Action::CountAttempt {
                retry_after: None,
                is_permanent: true,
            },
            action => action,
        };
        match action {
            // These are the client's mistakes, so they raise no alert.
            Action::DeadLetter(DeadLetterReason::Undecodable) => {
                self.refuse(Reply::Invalid(text.as_str().to_owned()))
            }
            Action::DeadLetter(_) => self.refuse(Reply::Rejected),
            Action::Wait(delay) => Err(retry_by_client(delay)),
            Action::CountAttempt { retry_after, .. } => {
                let message = group.first_message();
                message.counters.count_failure(1, retry_after);
                log_limited!(
                    warn,
                    (message.source, text.pattern()),
                    source = message.source,
                    failure = text.as_str(),
                    "the handler failed"
                );
                match retry_after {
                    Some(delay) => Err(retry_by_client(delay)),
                    None => self.refuse(Reply::Failed),
                }
            }
            // Nothing is written for these anyway.
            Action::Retry(_) | Action::Postpone(_) => {
                Recorder.failed(conn, group, action, failure).await
            }
        }
    }

    async fn blocked(
        &mut self,
        conn: &mut Connection<'_, Db>,
        _group: &mut Group<'_, Db>,
        why: Blocked,
        session: Session<Db>,
    ) -> Outcome {
        conn.roll_back(session).await;
        self.refuse(match why {
            Blocked::Undecodable(text) => Reply::Invalid(text.as_str().to_owned()),
            Blocked::Late => Reply::Invalid(TOO_OLD.to_owned()),
            // Only a copy from another source can cause these three.
            Blocked::Parked => Reply::InProgress,
            Blocked::DeadLetter | Blocked::Exhausted => Reply::Failed,
        })
    }

    async fn collision(
        &mut self,
        _conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
    ) -> Outcome {
        group.first_message().counters.count(Event::Collision);
        self.refuse(Reply::PayloadMismatch)
    }
}

/// Leaves a delay that the handler asked for to the client.
const fn retry_by_client(delay: Duration) -> Retry {
    let cause = Cause::Failed {
        attempts: 0,
        chose_delay: true,
    };
    Retry::new(cause).after(delay)
}

/// Fails if an invalid message is returned to its peer, instead of becoming a dead letter.
pub(super) fn refuse_invalid<Db: InboxDatabase>(
    job: &mut Job<Db>,
    invalid: &Invalid,
    explanation: &FailureText,
) -> Result<(), Retry> {
    let problem = match (job.receipt.peer, invalid) {
        (Peer::Sender, Invalid::NoId(problem)) => {
            // A client reads its reply, but a webhook sender may not, so log the problem.
            log_limited!(
                warn,
                &job.route.source,
                source = job.route.source,
                problem = explanation.as_str(),
                "a message was rejected"
            );
            problem.to_string()
        }
        (Peer::Client, Invalid::NoId(problem)) => problem.to_string(),
        (
            Peer::Client,
            Invalid::NoTenant(..)
            | Invalid::NoCreatedAt(_)
            | Invalid::NoHandler(_)
            | Invalid::UnreadableType(_),
        ) => invalid.text().as_str().to_owned(),
        _ => return Ok(()),
    };
    job.reply = Some(Box::new(Reply::Invalid(problem)));
    Err(Retry::REFUSED)
}

/// Returns `true` for a client's request whose copy is in flight in this process.
pub(crate) fn is_in_progress<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    route: &Route<Db>,
    envelope: &Envelope,
) -> bool {
    route.has_clients()
        && route.handlers().any(|handler| {
            let id = route.id_of(envelope, handler.spec.id);
            id.is_ok_and(|id| {
                dispatcher
                    .in_flight
                    .contains(&(handler.consumer.clone(), id))
            })
        })
}

/// Refuses a request that [is in progress](is_in_progress).
pub(crate) async fn refuse_in_progress(settle: &dyn Settle, token: SettleToken) {
    settle.reply(&token, Reply::InProgress);
    settle
        .settle(vec![(token, Disposition::Nack { delay: None })])
        .await;
}

/// Attaches a job's reply to the ack or nack that follows.
pub(super) fn send_reply<Db: InboxDatabase>(job: &mut Job<Db>) {
    if job.receipt.is_from_broker() {
        return;
    }
    let reply = match job.status {
        Status::Finished
        | Status::Waiting {
            cause: Cause::Refused,
            ..
        } => job.reply.take().map(|reply| *reply),
        Status::Waiting {
            cause: Cause::InProgressElsewhere,
            ..
        } => Some(Reply::InProgress),
        // If the job has a response, its commit may not be durable.
        _ => None,
    };
    if let Some(reply) = reply {
        job.receipt.settle.reply(&job.receipt.token, reply);
    }
}
