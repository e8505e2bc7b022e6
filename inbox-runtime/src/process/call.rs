//! Runs user code with a timeout, catches its panics, and turns its errors into a [`Failure`].

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_core::__internal::{CallError, chain};
use inbox_core::HandlerError;
use inbox_core::handler::ErrorAction;

use super::failure::{Failure, FailureKind};
use crate::context::Context;
use crate::db::{InboxDatabase, Session};

pub(super) type Returned = Result<(), CallError>;

/// The reason why user code did not return.
pub(super) enum Interrupted {
    Panicked(String),
    TimedOut,
    Aborted,
}

/// The reason why a call did not succeed.
pub(super) enum Unhandled {
    Failed(Failure),
    /// The messages of a batch at these positions cannot be decoded.
    SomeUndecodable(Vec<usize>),
    TimedOut,
    Aborted,
}

/// `running` is also dropped inside `catch_unwind`.
pub(super) async fn supervise<Db: InboxDatabase, T>(
    cx: &Context<Db>,
    limit: Duration,
    running: impl Future<Output = T>,
) -> Result<T, Interrupted> {
    // Set before the handler is dropped, so that a panic in that drop does not hide it.
    let mut interrupted = None;
    let calling = async {
        let running = std::pin::pin!(running);
        interrupted = Some(tokio::select! {
            biased;
            returned = running => return Some(returned),
            () = tokio::time::sleep(limit) => Interrupted::TimedOut,
            () = cx.abort.cancelled() => Interrupted::Aborted,
        });
        None
    };
    match (AssertUnwindSafe(calling).catch_unwind().await, interrupted) {
        (_, Some(why)) => Err(why),
        (Ok(returned), None) => returned.ok_or(Interrupted::Aborted),
        (Err(panic), None) => Err(Interrupted::Panicked(panic_text(&*panic))),
    }
}

/// Catches a panic of `running`, but sets no limit.
pub(super) async fn caught<T>(running: impl Future<Output = T>) -> Result<T, Interrupted> {
    let returned = AssertUnwindSafe(running).catch_unwind().await;
    returned.map_err(|panic| Interrupted::Panicked(panic_text(&*panic)))
}

/// Interprets the result of a call with this many `messages`. Also catches panics in the `Display` of its error.
pub(super) fn interpret<Db: InboxDatabase>(
    cx: &Context<Db>,
    ended: Result<Returned, Interrupted>,
    session: &Session<Db>,
    messages: usize,
) -> Result<(), Unhandled> {
    let panicked = |text| {
        Unhandled::Failed(Failure {
            cause: session.error_class(None),
            ..Failure::bug(format!("the handler panicked: {text}"))
        })
    };
    Err(match ended {
        Ok(_) | Err(Interrupted::Panicked(_) | Interrupted::TimedOut)
            if cx.is_behind_pooler() && session.was_ended_by_driver() =>
        {
            Unhandled::Failed(Failure::escaped(
                "return the first error of a nested `begin`, because sqlx sends ROLLBACK after several",
            ))
        }
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => catch_unwind(AssertUnwindSafe(move || {
            interpret_error(cx, &error, session, messages)
        }))
        .unwrap_or_else(|panic| panicked(panic_text(&*panic))),
        Err(Interrupted::Panicked(text)) => panicked(text),
        Err(Interrupted::TimedOut) => Unhandled::TimedOut,
        Err(Interrupted::Aborted) => Unhandled::Aborted,
    })
}

fn interpret_error<Db: InboxDatabase>(
    cx: &Context<Db>,
    error: &CallError,
    session: &Session<Db>,
    messages: usize,
) -> Unhandled {
    Unhandled::Failed(match error {
        CallError::DecodeBatch(positions)
            if messages > 1 && positions.iter().any(|at| *at < messages) =>
        {
            return Unhandled::SomeUndecodable(positions.clone());
        }
        CallError::Decode(error) => Failure::new(FailureKind::Undecodable, error),
        CallError::Extract(error) if error.is_rejected() => {
            Failure::new(FailureKind::Rejected, error)
        }
        CallError::Handler(error) => {
            // Middleware sees the errors of decoders and extractors as a `HandlerError`.
            if let Some(inner) = chain(error.inner()).find_map(|error| error.downcast_ref()) {
                return interpret_error(cx, inner, session, messages);
            }
            Failure {
                cause: session.error_class(Some(error)),
                ..failure_of(cx, error)
            }
        }
        other => Failure::new(FailureKind::Configuration, other),
    })
}

/// Describes an error that user code returned, according to the application's rules for its error types.
pub(super) fn failure_of<Db: InboxDatabase>(cx: &Context<Db>, error: &HandlerError) -> Failure {
    let kind = match cx.classifiers.action(error) {
        ErrorAction::RetryAfter(delay) => FailureKind::Handler(Some(delay)),
        ErrorAction::TooEarly(delay) => FailureKind::TooEarly(delay),
        ErrorAction::Postpone(delay) => FailureKind::Postponed(delay),
        ErrorAction::Throttle(limit, delay) => match cx.rate_limits.get(limit) {
            Ok(_) => FailureKind::Throttled(limit, delay),
            Err(unknown) => return Failure::of_program(unknown),
        },
        ErrorAction::Reject => FailureKind::Rejected,
        _ => FailureKind::Handler(None),
    };
    Failure::new(kind, error.inner())
}

/// Returns the rate limit that an error throttles, and for how long. [`interpret`] reports a classifier's panic.
pub(super) fn throttle_of<Db: InboxDatabase>(
    cx: &Context<Db>,
    error: &HandlerError,
) -> Option<(&'static str, Duration)> {
    match catch_unwind(AssertUnwindSafe(|| cx.classifiers.action(error))) {
        Ok(ErrorAction::Throttle(limit, delay)) => Some((limit, delay)),
        _ => None,
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let literal = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    literal
        .or(formatted)
        .unwrap_or("no panic message")
        .to_owned()
}
