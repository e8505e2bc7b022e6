//! The reasons why a transaction can end early, which the stages pass to `recover`.

use std::fmt;
use std::time::Duration;

use inbox_core::__private::ErrorClass;
use inbox_core::HandlerSpec;

use super::outcome::Retry;
use crate::db::{FailureText, InboxDatabase, Session};

pub(super) enum Abort<Db: InboxDatabase> {
    /// The transaction was rolled back, and only needs a retry.
    Retry(Retry),
    /// Handlers ran, and the transaction was rolled back or its session closed.
    Failed(Failure),
    /// COMMIT got no response.
    UnknownCommit(sqlx::Error),
    /// A single message won its claim, which this session still holds, but must not run.
    Blocked(Blocked, Box<Session<Db>>),
    /// A single message's payload differs from the one that was processed under its id.
    Collision,
}

impl<Db: InboxDatabase> From<Retry> for Abort<Db> {
    fn from(retry: Retry) -> Self {
        Self::Retry(retry)
    }
}

/// The reason why a message must not reach its handler.
pub(super) enum Blocked {
    /// Its id has an open dead letter.
    DeadLetter,
    /// A copy of it is parked.
    Parked,
    /// It is below the watermark, so it may be a duplicate whose claim was purged.
    Late,
    /// It has used up its attempts.
    Exhausted,
    Undecodable(FailureText),
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    pub(super) text: FailureText,
    /// The class of the database error behind it.
    pub(super) cause: Option<ErrorClass>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The handler returned an error, and may have requested a delay.
    Handler(Option<Duration>),
    /// A permanent failure, such as a panic or a misuse of the transaction.
    Bug,
    /// The handler says that the message can never succeed.
    Rejected,
    /// The handler wants to wait without spending an attempt.
    Postponed(Duration),
    /// The payload cannot be decoded.
    Undecodable,
    /// A handler's argument cannot be provided.
    Configuration,
    /// One of the inbox's own statements failed.
    Infrastructure,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, error: &(dyn std::error::Error + 'static)) -> Self {
        Self {
            kind,
            text: FailureText::of_error(error),
            cause: None,
        }
    }

    pub(super) fn bug(text: impl fmt::Display) -> Self {
        Self {
            kind: FailureKind::Bug,
            ..Self::of_handler(text)
        }
    }

    pub(super) fn too_slow(spec: &HandlerSpec) -> Self {
        Self::of_handler(format!(
            "the handler did not finish within {:?}",
            spec.timeout
        ))
    }

    /// Returns `true` if the session must be closed. A panic may come from the driver's stale view of a table's
    /// columns.
    pub(super) fn spoils_session(&self) -> bool {
        matches!(self.kind, FailureKind::Bug)
            || self.cause.is_some_and(ErrorClass::spoils_connection)
    }

    pub(super) fn of_handler(text: impl fmt::Display) -> Self {
        Self {
            kind: FailureKind::Handler(None),
            text: FailureText::new(text),
            cause: None,
        }
    }
}
