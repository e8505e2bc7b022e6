//! Why a transaction did not come to its regular end: what a step hands to `recover`.

use std::fmt;
use std::time::Duration;

use inbox_core::__private::ErrorClass;
use inbox_core::{HandlerSpec, IdProblem};

use crate::db::{DeadLetterReason, FailureText, InboxDatabase, Session};
use crate::model::Retry;

pub(crate) enum Abort<Db: InboxDatabase> {
    /// Rolled back, and nothing is left to do but to try again.
    Retry(Retry),
    /// Handlers ran, and the transaction was rolled back or its session closed.
    Failed(Failure),
    /// COMMIT got no answer.
    UnknownCommit(sqlx::Error),
    /// A single message won its claim, which this session still holds, but must not run.
    Barred(Barred, Box<Session<Db>>),
    /// A single message has another payload than the one that was processed under its id.
    Collision,
}

impl<Db: InboxDatabase> From<Retry> for Abort<Db> {
    fn from(retry: Retry) -> Self {
        Self::Retry(retry)
    }
}

/// What keeps a message from its handler.
pub(crate) enum Barred {
    /// Its id has an open dead letter.
    DeadLetter,
    /// A copy of it is parked.
    Parked,
    /// It has used up its attempts.
    Exhausted,
    Undecodable(FailureText),
}

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    pub(crate) text: FailureText,
    /// The class of the database error behind it.
    pub(crate) cause: Option<ErrorClass>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum FailureKind {
    /// The handler's, with the delay that it asked for.
    Handler(Option<Duration>),
    /// The handler's, of a kind that a repeat does not mend: a panic, a misuse of the transaction.
    Bug,
    /// The handler says that the message can never succeed.
    Rejected,
    /// A handler's argument cannot be provided.
    Configuration,
    /// A statement of ours failed.
    Infrastructure,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, error: &(dyn std::error::Error + 'static)) -> Self {
        Self {
            kind,
            text: FailureText::of_error(error),
            cause: None,
        }
    }

    pub(crate) fn bug(text: impl fmt::Display) -> Self {
        Self {
            kind: FailureKind::Bug,
            ..Self::of_handler(text)
        }
    }

    pub(crate) fn too_slow(spec: &HandlerSpec) -> Self {
        Self::of_handler(format!(
            "the handler did not finish within {:?}",
            spec.timeout
        ))
    }

    /// Whether the session must be closed. A panic may be the driver's, over a column that is no longer where it was.
    pub(crate) fn spoils_session(&self) -> bool {
        matches!(self.kind, FailureKind::Bug)
            || self.cause.is_some_and(ErrorClass::spoils_connection)
    }

    pub(crate) fn of_handler(text: impl fmt::Display) -> Self {
        Self {
            kind: FailureKind::Handler(None),
            text: FailureText::new(text),
            cause: None,
        }
    }
}

/// Why a message cannot even be claimed.
pub(crate) enum Refusal {
    NoHandler(String),
    NoId(IdProblem),
    /// It lacks what its stored handler needs to know when it is due.
    Incomplete(DeadLetterReason, String),
}
