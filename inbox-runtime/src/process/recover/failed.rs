//! Handles a transaction in which handlers ran and which was rolled back.

use std::time::Duration;

use inbox_core::__internal::ErrorClass;

use super::policy::{Action, Excuse, Facts, decide};
use super::{attempt, dead_letter, in_doubt};
use crate::backoff;
use crate::db::{DeadLetterReason, FailureText, FoundClaim, InboxDatabase};
use crate::log_limit::log_limited;
use crate::log_mask::masked;
use crate::observe::AlertKind;
use crate::process::connection::Connection;
use crate::process::failure::{Failure, FailureKind};
use crate::process::group::Group;
use crate::process::handler::Registered;
use crate::process::message::Message;
use crate::process::order::Order;
use crate::process::outcome::{Cause, Fault, Finished, Outcome, Retry};
use crate::process::rate_limit;
use crate::wording::place;

/// The delay when the builder lacks an argument or a rate limit of the handler.
const MISCONFIGURED_DELAY: Duration = Duration::from_secs(30);

pub(super) async fn failed<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    failure: &Failure,
    excuse: Excuse<'_>,
) -> Outcome {
    tracing::debug!(failure = failure.text.masked(), "rolled back");
    in_doubt::raise(group);
    if let FailureKind::Throttled(limit, time) = failure.kind {
        let (handler, member) = group.first();
        let (message, key) = (
            (handler.spec.consumer, member.key(handler)),
            member.message.progress.limit_keys.of(limit),
        );
        rate_limit::throttle(conn, message, (limit, key), time).await;
    }
    let session = match conn.try_session().await {
        Err(_) if !group.is_single() => conn.session().await?,
        // A single message gets one try, so that a failure during an outage is not counted.
        session => session?,
    };
    match in_doubt::resolve(conn, group, session).await? {
        FoundClaim::Ours => Ok(in_doubt::report_committed(conn, group, &failure.text).await),
        _ if !group.is_single() && failure.has_escaped() => {
            Ok(dead_letter_all(conn, group, &failure.text).await)
        }
        _ if !group.is_single() => Err(split(group, failure)),
        // A copy was processed meanwhile, so the next claim finds a duplicate. A rerun sees the earlier run's claim.
        FoundClaim::Foreign if group.members[0].message.origin.rerun().is_none() => {
            Err(Retry::ALONE)
        }
        _ => {
            let action = decide(facts(group, failure));
            group.members[0].message.progress.last_error = Some(failure.text.clone());
            match excuse(action) {
                Some(retry) => Err(retry),
                None => apply(conn, group, action, &failure.text).await,
            }
        }
    }
}

/// Dead-letters every claimed message of a group, because any of them may have had an effect.
async fn dead_letter_all<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    failure: &FailureText,
) -> Finished {
    let reason = DeadLetterReason::EscapedWrites;
    for member in &mut group.members {
        let outcome = match member.won() {
            Some(_) => dead_letter::failed(conn, group.handler, member, reason, failure).await,
            None => Err(Retry::ALONE),
        };
        if outcome != Ok(Finished::DeadLetter(reason)) {
            member.leave(outcome.err().unwrap_or(Retry::ALONE));
        }
    }
    Finished::DeadLetter(reason)
}

/// Finds the failing message of a group by running a batch again in halves, and other messages one by one.
fn split<Db: InboxDatabase>(group: &Group<'_, Db>, failure: &Failure) -> Retry {
    if failure.cause == Some(ErrorClass::Transient) {
        group.handler.sharing.record_conflict(group.members.len());
    }
    match group.handler.spec.batch {
        Some(_) => Retry::new(Cause::Regroup(group.members.len().div_ceil(2))),
        None => Retry::ALONE,
    }
}

fn facts<Db: InboxDatabase>(group: &Group<'_, Db>, failure: &Failure) -> Facts {
    let message = group.first_message();
    Facts {
        kind: failure.kind,
        cause: failure.cause_on(message.progress.needs_fresh_session),
        is_lasting: failure.is_lasting || message.uncounted_try() >= backoff::PERSISTENT_AFTER,
        has_conflict_runs_left: message.progress.conflicts + 1
            < group.handler.retry.max_conflict_runs,
    }
}

/// Carries out the policy's decision about a single message.
async fn apply<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    action: Action,
    failure: &FailureText,
) -> Outcome {
    let (handler, member) = group.first();
    let (message, text) = (&member.message, failure.as_str());
    match action {
        Action::Retry(Fault::StaleSession) => {
            tracing::debug!(failure = masked(text), "trying again on a fresh session");
            member.message.progress.needs_fresh_session = true;
            Err(Retry::ALONE)
        }
        Action::Retry(fault) => Err(retry(handler, message, fault, text)),
        Action::Postpone(fault) => Err(postpone(handler, message, fault, text)),
        Action::Wait(delay) => {
            tracing::info!(
                reason = masked(text),
                ?delay,
                "the handler postponed the message"
            );
            Err(Retry::new(Cause::Postponed(Fault::NotReady)).after(delay))
        }
        Action::DeadLetter(reason) => {
            dead_letter::failed(conn, handler, member, reason, failure).await
        }
        Action::LetPass(delay) => {
            member.message.progress.order = Order::Left;
            attempt::count(conn, handler, member, failure, Some(delay), false).await
        }
        Action::CountAttempt {
            retry_after,
            is_permanent,
        } => attempt::count(conn, handler, member, failure, retry_after, is_permanent).await,
    }
}

fn retry<Db: InboxDatabase>(
    handler: &Registered<Db>,
    message: &Message<'_>,
    fault: Fault,
    failure: &str,
) -> Retry {
    let retry = Retry::new(Cause::Fault(fault));
    match fault {
        Fault::Conflict => retry,
        Fault::Connection => {
            log_limited!(
                warn,
                handler.spec.name,
                failure = masked(failure),
                "the handler's connection failed; this does not count as an attempt"
            );
            retry
        }
        Fault::Schema => {
            log_limited!(
                warn,
                handler.spec.name,
                failure = masked(failure),
                "the schema may have changed; trying again without the cached statements"
            );
            retry.after(backoff::temporary(message.uncounted_try()))
        }
        Fault::Configuration => {
            let what = format!(
                "the builder lacks something that `{}` needs",
                handler.spec.name
            );
            let alerts = &handler.counters.alerts;
            alerts.report_fault(AlertKind::HandlerFault, &what, failure);
            retry.after(MISCONFIGURED_DELAY)
        }
        _ => {
            log_limited!(
                warn,
                handler.spec.name,
                error = masked(failure),
                "ending the transaction failed; the message will be retried"
            );
            retry
        }
    }
}

fn postpone<Db: InboxDatabase>(
    handler: &Registered<Db>,
    message: &Message<'_>,
    fault: Fault,
    failure: &str,
) -> Retry {
    let mut delay = message.postponement();
    let alerts = &handler.counters.alerts;
    let handler_place = place(&handler.spec);
    match fault {
        Fault::Conflict => {
            log_limited!(
                warn,
                handler.spec.name,
                failure = masked(failure),
                "the handler's transaction keeps conflicting with another, which does not count as an attempt; if the \
                 handler also writes through a pool, it may be waiting for its own lock"
            );
            handler.counters.activity.record_error(failure, None);
            delay = delay.max(handler.retry.after_failure(1));
        }
        Fault::Connection => alerts.report_fault(
            AlertKind::HandlerFault,
            &format!("a message keeps losing its connection in the handler {handler_place}"),
            failure,
        ),
        // The session may have met the error of another migration, so only the message's second one raises the alert.
        Fault::Schema if message.uncounted_try() == 1 => {
            tracing::debug!(failure = masked(failure), "the schema error recurs")
        }
        Fault::Schema => alerts.report_fault(
            AlertKind::SchemaMismatch,
            &format!(
                "the schema or the privileges do not match the SQL of the handler {handler_place}"
            ),
            failure,
        ),
        Fault::InboxTable => alerts.report_fault(
            AlertKind::HandlerFault,
            &format!("the handler {handler_place} cannot write to an inbox table"),
            failure,
        ),
        _ => log_limited!(
            warn,
            handler.spec.name,
            failure = masked(failure),
            "the database was not available to the handler"
        ),
    }
    Retry::new(Cause::Postponed(fault)).after(delay)
}
