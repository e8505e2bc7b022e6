//! The reasons why a transaction can end early, and the one function that classifies failures.

use std::fmt;
use std::time::Duration;

use inbox_core::__internal::{ErrorClass, HandlerSpec};
use inbox_core::HandlerError;

use super::outcome::{Fault, Retry};
use super::taken_id::TakenBy;
use crate::db::{FailureText, Head, InboxDatabase, Session};

pub(super) enum Abort<Db: InboxDatabase> {
    /// The transaction was rolled back, and only needs a retry.
    Retry(Retry),
    /// Handlers ran, and the transaction was rolled back or its session closed.
    Failed(Failure),
    /// COMMIT was not confirmed.
    UnknownCommit(sqlx::Error),
    /// A single message won its claim, which this session still holds, but must not run.
    Blocked(Blocked, Box<Session<Db>>),
    /// An earlier message with this id has another type or payload.
    Collision(TakenBy),
}

impl<Db: InboxDatabase> Abort<Db> {
    /// Returns the error to show to operators. Conflicts and postponements are routine, and would displace real errors.
    pub(super) fn error(&self) -> Option<FailureText> {
        match self {
            Self::Failed(failure) => match classify(failure.kind, failure.cause) {
                Class::Infrastructure(Fault::Conflict) | Class::Postponed(_) => None,
                _ => Some(failure.text.clone()),
            },
            Self::UnknownCommit(error) => Some(FailureText::of_error(error)),
            Self::Blocked(Blocked::Undecodable(text), _) => Some(text.clone()),
            Self::Retry(_) | Self::Blocked(..) | Self::Collision(_) => None,
        }
    }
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
    /// Its ordering key has unfinished rows.
    Behind(Head),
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
    /// Whether it is a schema error that the connection's cached statements do not explain.
    pub(super) is_lasting: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The handler returned an error, and may have requested a delay.
    Handler(Option<Duration>),
    /// The handler needs a later message first, and has requested a delay.
    TooEarly(Duration),
    /// A permanent failure, such as a panic or a misuse of the transaction.
    Bug,
    /// The handler says that the message can never succeed.
    Rejected,
    /// The transaction ended while the handler ran, and its later writes may have been committed. Each retry could
    /// repeat them.
    Escaped,
    /// The handler wants to wait without spending an attempt.
    Postponed(Duration),
    /// Like `Postponed`, and the rate limit with this name must wait too.
    Throttled(&'static str, Duration),
    /// The payload cannot be decoded.
    Undecodable,
    /// A handler's argument cannot be provided, or its rate limit is unknown.
    Configuration,
    /// One of the inbox's own statements failed.
    Infrastructure,
}

/// The meaning of a failure, which is the same for handlers, steps, dead-letter hooks and transforms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// Neither the message nor the application's code is responsible.
    Infrastructure(Fault),
    /// The code failed, but may succeed later. It may have requested a delay.
    Retryable(Option<Duration>),
    /// Like `Retryable`, but it can only succeed after another message.
    TooEarly(Duration),
    /// The code failed, and will probably fail again.
    Permanent,
    Undecodable,
    Rejected,
    /// The code may have taken effect, so it must not run again.
    Escaped,
    Postponed(Duration),
}

/// Classifies a failure. The database's error takes precedence over the application's.
pub(super) fn classify(kind: FailureKind, cause: Option<ErrorClass>) -> Class {
    match (cause, kind) {
        (Some(ErrorClass::Connection), _) => Class::Infrastructure(Fault::Connection),
        (Some(ErrorClass::Stale), _) => Class::Infrastructure(Fault::StaleSession),
        (Some(ErrorClass::Transient), _) => Class::Infrastructure(Fault::Conflict),
        (Some(ErrorClass::Outage), _) => Class::Infrastructure(Fault::Outage),
        (Some(ErrorClass::InboxTable), _) => Class::Infrastructure(Fault::InboxTable),
        (Some(ErrorClass::Schema), _) => Class::Infrastructure(Fault::Schema),
        (_, FailureKind::Infrastructure) => Class::Infrastructure(Fault::OwnStatement),
        (_, FailureKind::Configuration) => Class::Infrastructure(Fault::Configuration),
        (_, FailureKind::Rejected) => Class::Rejected,
        (_, FailureKind::Escaped) => Class::Escaped,
        (_, FailureKind::Undecodable) => Class::Undecodable,
        (_, FailureKind::Postponed(delay) | FailureKind::Throttled(_, delay)) => {
            Class::Postponed(delay.min(HandlerError::MAX_DELAY))
        }
        (_, FailureKind::TooEarly(delay)) => Class::TooEarly(delay.min(HandlerError::MAX_DELAY)),
        (_, FailureKind::Handler(Some(delay))) => {
            Class::Retryable(Some(delay.min(HandlerError::MAX_DELAY)))
        }
        (_, FailureKind::Bug) | (Some(ErrorClass::Statement), _) => Class::Permanent,
        (_, FailureKind::Handler(None)) => Class::Retryable(None),
    }
}

impl Failure {
    pub(super) fn new(kind: FailureKind, error: &(dyn std::error::Error + 'static)) -> Self {
        Self {
            kind,
            text: FailureText::of_error(error),
            cause: None,
            is_lasting: false,
        }
    }

    pub(super) fn bug(text: impl fmt::Display) -> Self {
        Self {
            kind: FailureKind::Bug,
            ..Self::of_handler(text)
        }
    }

    /// Describes a mistake in how the inbox was built, for which no message is to blame.
    pub(super) fn of_program(text: impl fmt::Display) -> Self {
        Self {
            kind: FailureKind::Configuration,
            ..Self::of_handler(text)
        }
    }

    /// Describes a transaction that has ended on a session that is not read-only between transactions.
    pub(super) fn escaped(remedy: &str) -> Self {
        Self {
            kind: FailureKind::Escaped,
            ..Self::of_handler(format_args!(
                "the handler ended the inbox transaction itself; review any writes that followed, because behind a \
                 transaction pooler they were committed, and {remedy}"
            ))
        }
    }

    /// Describes a handler that has failed with `text` after writing to a table without transactions.
    pub(super) fn not_rolled_back(text: &FailureText) -> Self {
        Self {
            kind: FailureKind::Escaped,
            ..Self::of_handler(format_args!(
                "the handler failed after writing to a table that cannot be rolled back, such as a MyISAM or MEMORY \
                 table; review those writes, and convert the table to InnoDB. {}",
                text.as_str()
            ))
        }
    }

    /// Names the steps that failed or were still running. A rejection keeps the text that its author gave it.
    pub(super) fn in_steps(mut self, steps: &[String]) -> Self {
        let place = match steps {
            _ if self.kind == FailureKind::Rejected => return self,
            [] => return self,
            [step] => format!("the step `{step}`"),
            [first, second] => format!("the steps `{first}` and `{second}`"),
            [first, others @ ..] => format!("the step `{first}` and {} others", others.len()),
        };
        self.text = FailureText::new(format_args!("in {place}: {}", self.text.as_str()));
        self
    }

    /// Returns the cause. If the session had nothing cached, stale state cannot be that.
    pub(super) const fn cause_on(&self, is_fresh_session: bool) -> Option<ErrorClass> {
        match self.cause {
            Some(ErrorClass::Stale) if is_fresh_session => Some(ErrorClass::Other),
            cause => cause,
        }
    }

    /// Returns `true` if some of the handler's writes may have been committed.
    pub(super) fn has_escaped(&self) -> bool {
        self.kind == FailureKind::Escaped
    }

    /// Describes a timeout. If most of that time has gone into one insert into the outbox, that table is locked.
    pub(super) fn too_slow<Db: InboxDatabase>(spec: &HandlerSpec, session: &Session<Db>) -> Self {
        if session.outbox_write_time() > spec.timeout / 2 {
            return Self {
                cause: Some(ErrorClass::Outage),
                ..Self::of_handler("the insert into the outbox timed out; the table may be locked")
            };
        }
        Self::of_handler(format!(
            "the handler did not finish within {:?}",
            spec.timeout
        ))
    }

    pub(super) fn of_handler(text: impl fmt::Display) -> Self {
        Self {
            kind: FailureKind::Handler(None),
            text: FailureText::new(text),
            cause: None,
            is_lasting: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use Class::{Escaped, Infrastructure, Permanent, Postponed, Rejected, Retryable, Undecodable};
    use ErrorClass::{Connection, InboxTable, Other, Outage, Schema, Stale, Statement, Transient};
    use FailureKind as Kind;

    use super::*;

    #[test]
    #[rustfmt::skip]
    fn a_failure_is_classified_by_its_kind_unless_the_database_is_at_fault() {
        let (minute, max) = (Some(Duration::from_mins(1)), HandlerError::MAX_DELAY);
        let table = [
            (Kind::Handler(None),                None,            Retryable(None)),
            (Kind::Handler(None),                Some(Other),     Retryable(None)),
            (Kind::Handler(None),                Some(Statement), Permanent),
            (Kind::Handler(minute),              Some(Statement), Retryable(minute)),
            (Kind::Handler(Some(Duration::MAX)), None,            Retryable(Some(max))),
            (Kind::TooEarly(Duration::MAX),      Some(Statement), Class::TooEarly(max)),
            (Kind::Bug,                          None,            Permanent),
            (Kind::Rejected,                     Some(Statement), Rejected),
            (Kind::Escaped,                      None,            Escaped),
            (Kind::Undecodable,                  None,            Undecodable),
            (Kind::Postponed(Duration::MAX),     Some(Statement), Postponed(max)),
            (Kind::Throttled("sms", max),        None,            Postponed(max)),
            (Kind::Configuration,                None,            Infrastructure(Fault::Configuration)),
            (Kind::Infrastructure,               Some(Statement), Infrastructure(Fault::OwnStatement)),
        ];
        let faults = [
            (Connection, Fault::Connection),
            (Stale,      Fault::StaleSession),
            (Transient,  Fault::Conflict),
            (Outage,     Fault::Outage),
            (InboxTable, Fault::InboxTable),
            (Schema,     Fault::Schema),
        ];
        for (kind, cause, class) in table {
            assert_eq!(classify(kind, cause), class, "{kind:?}, {cause:?}");
            for (cause, fault) in faults {
                assert_eq!(classify(kind, Some(cause)), Infrastructure(fault), "{kind:?}, {cause:?}");
            }
        }
    }
}
