//! The handle stage runs the middleware, decodes the message and calls the handler, with a timeout and panics caught.
//!
//! A crash here rolls back the claim and the effect together.

use std::borrow::Cow;
use std::time::Instant;

use futures_util::FutureExt as _;
use inbox_core::__internal::{ErrorClass, with_middleware};
use inbox_core::extract::Incoming;
use tracing::{Instrument as _, Span};

use crate::context::Context;
use crate::db::{InboxDatabase, Session};
use crate::observe::{FailPoint, record_error};
use crate::process::call::{Unhandled, interpret, supervise};
use crate::process::connection::Connection;
use crate::process::error_type;
use crate::process::failure::{Abort, Blocked, Failure, FailureKind};
use crate::process::group::{Group, Member};
use crate::process::handler::Registered;
use crate::process::outcome::Retry;

/// Runs the handler for every claimed member, and returns the open transaction.
pub(in crate::process) async fn handle<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    mut session: Session<Db>,
) -> Result<Session<Db>, Abort<Db>> {
    let handled = if group.is_single() || group.handler.spec.batch.is_none() {
        call_with_each(conn.cx, group, &mut session).await
    } else {
        call_with_all(conn.cx, group, &mut session).await
    };
    match handled {
        Ok(()) => Ok(session),
        Err(unhandled) => Err(abort(conn, group, session, unhandled).boxed().await),
    }
}

/// Calls the handler once per message, and stops at the first failure.
async fn call_with_each<Db: InboxDatabase>(
    cx: &Context<Db>,
    group: &Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Unhandled> {
    let (handler, is_single) = (group.handler, group.is_single());
    for member in group.claimed() {
        let span = if is_single {
            Span::none()
        } else {
            member.span(cx, handler)
        };
        span.in_scope(|| set_causes(cx, handler, session, [member].into_iter()));
        let message = [member.incoming(cx, handler)];
        let called = call(cx, handler, session, &message)
            .instrument(span.clone())
            .await;
        record_error(&span, error_type::of_call(&called));
        cx.hook.reach(FailPoint::AfterHandler, member.id.as_str());
        called?;
        if !is_single {
            fail_if_lock_was_met(session)?;
        }
    }
    Ok(())
}

/// Fails a shared transaction whose handler has ignored a lock timeout. Alone, the statement would have waited and
/// succeeded, so the handler's fallback must not be committed.
fn fail_if_lock_was_met<Db: InboxDatabase>(session: &Session<Db>) -> Result<(), Unhandled> {
    if !session.met_conflict() {
        return Ok(());
    }
    Err(Unhandled::Failed(Failure {
        cause: Some(ErrorClass::Transient),
        ..Failure::of_handler("a shared transaction met a lock")
    }))
}

/// Calls a batch handler once.
async fn call_with_all<Db: InboxDatabase>(
    cx: &Context<Db>,
    group: &Group<'_, Db>,
    session: &mut Session<Db>,
) -> Result<(), Unhandled> {
    let handler = group.handler;
    let batch: Vec<_> = group
        .claimed()
        .map(|member| member.incoming(cx, handler))
        .collect();
    let span = group.batch_span(cx);
    set_causes(cx, handler, session, group.claimed());
    let called = call(cx, handler, session, &batch)
        .instrument(span.clone())
        .await;
    record_error(&span, error_type::of_call(&called));
    group.reach(cx, FailPoint::AfterHandler);
    called
}

/// Tells the transaction which messages the next call handles. Must run in the span of that call.
pub(super) fn set_causes<'m, 'a: 'm, Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    session: &mut Session<Db>,
    members: impl Iterator<Item = &'m Member<'a>>,
) {
    let is_batch = handler.spec.batch.is_some();
    let causes = members.map(|member| {
        let envelope = member.message.content.envelope;
        // The span of a batch belongs to none of its messages' traces.
        let trace = if is_batch {
            Cow::Borrowed(&envelope.headers)
        } else {
            cx.traces.current(&envelope.headers)
        };
        member.cause(
            cx,
            member.message.origin.rerun().unwrap_or_default(),
            &trace,
        )
    });
    session.set_causes(&handler.consumer, is_batch, causes);
}

async fn call<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    session: &mut Session<Db>,
    messages: &[Incoming<'_>],
) -> Result<(), Unhandled> {
    let _call = session.start_call();
    let running = async {
        let (middleware, tx) = (&handler.hooks.middleware, session.tx());
        if middleware.is_empty() {
            return handler.function.call(messages, tx).await;
        }
        with_middleware(
            middleware,
            messages,
            false,
            Box::new(tx),
            |mut tx| async move {
                handler.function.call(messages, &mut tx).await?;
                Ok(tx)
            },
        )
        .await
    };
    let began = Instant::now();
    let ended = supervise(cx, handler.spec.timeout, running).await;
    handler.counters.record_call(began.elapsed());
    interpret(cx, ended, session, messages.len())
}

/// Ends the transaction of a call that did not succeed, unless recovery can still use it.
pub(super) async fn abort<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    session: Session<Db>,
    unhandled: Unhandled,
) -> Abort<Db> {
    let spec = &group.handler.spec;
    match unhandled {
        Unhandled::Failed(failure) if has_only_claimed(group, &failure) => {
            Abort::Blocked(Blocked::Undecodable(failure.text), Box::new(session))
        }
        Unhandled::Failed(mut failure) => {
            conn.roll_back_after(session, &mut failure).await;
            Abort::Failed(failure)
        }
        Unhandled::SomeUndecodable(positions) => {
            conn.roll_back(session).await;
            let claimed = group
                .members
                .iter_mut()
                .filter(|member| member.won().is_some());
            for (_, member) in claimed.enumerate().filter(|(at, _)| positions.contains(at)) {
                member.leave(Retry::ALONE);
            }
            Retry::REQUEUE.into()
        }
        // In these two cases, the session may be in the middle of a statement.
        Unhandled::TimedOut => {
            let failure = Failure::too_slow(spec, &session);
            session.close().await;
            Abort::Failed(failure)
        }
        Unhandled::Aborted => {
            session.close().await;
            tracing::warn!(
                handler = spec.name,
                "the shutdown aborted the handler; its transaction is rolled back"
            );
            conn.aborted += 1;
            Abort::Retry(if group.is_single() {
                Retry::ABORTED
            } else {
                Retry::REQUEUE
            })
        }
    }
}

/// Returns `true` if decoding failed before any other code could write, so that the transaction can store the dead
/// letter. A rerun must first undo its change to the claim.
fn has_only_claimed<Db: InboxDatabase>(group: &Group<'_, Db>, failure: &Failure) -> bool {
    failure.kind == FailureKind::Undecodable
        && group.is_single()
        && group.handler.hooks.middleware.is_empty()
        && group.first_message().origin.rerun().is_none()
}
