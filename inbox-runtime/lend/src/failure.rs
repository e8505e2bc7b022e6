//! Reports failures to the driver, and chooses the error that `lend` returns.
//!
//! The driver's error types mean nothing to the inbox. The loan therefore remembers the sqlx error behind them, and
//! attaches its class.

use std::time::Duration;
use std::{fmt, io};

use inbox_core::__internal::errors::postgres::{
    DEADLOCK_DETECTED, IN_FAILED_TRANSACTION, SERIALIZATION_FAILURE, from_server, sqlstate,
};
use inbox_core::__internal::errors::{Classified, ErrorClass, FROM_DATABASE};
use inbox_core::__internal::{Backend as _, with_causes};
use inbox_core::HandlerError;
use pgwire::messages::response::ErrorResponse;
use sqlx::Postgres;
use sqlx::postgres::{PgDatabaseError, PgErrorPosition, PgSeverity};

use crate::socket::PARENTS;

/// How long a connection waits for one that is idle in a transaction.
pub(crate) const IDLE_LIMIT: Duration = Duration::from_secs(5);

/// How long a connection may stay open after the work has succeeded.
pub(crate) const LINGER_LIMIT: Duration = Duration::from_secs(5);

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// One of the driver's own statements failed. The driver may recover from that.
    #[error("{}", message(.0))]
    Statement(#[from] sqlx::Error),
    /// The savepoint for the driver's transaction could not be created or ended.
    #[error("{}", message(.0))]
    Savepoint(sqlx::Error),
    #[error("a lent transaction does not support {0}")]
    Refused(String),
    #[error(
        "deadlock between the connections of a lent transaction: one waited for {IDLE_LIMIT:?} while another was idle \
         in a transaction; run the statement in that transaction, or call its `commit` or `rollback` first"
    )]
    Deadlock,
    #[error(
        "a connection of a lent transaction was still open {LINGER_LIMIT:?} after the closure returned; await the \
         tasks that use it, and drop it or its pool inside the closure"
    )]
    StillOpen,
    #[error("a migration has changed the types or the columns of a cached statement")]
    Stale,
    #[error(
        "the lent transaction has ended; use its connections only inside the closure that `lend` calls"
    )]
    Ended,
}

impl Failure {
    pub(crate) fn refused(what: impl fmt::Display) -> Self {
        Self::Refused(what.to_string())
    }

    pub(crate) fn response(&self) -> ErrorResponse {
        let code = match self {
            Self::Statement(error) | Self::Savepoint(error) => match from_server(error) {
                Some(error) => return server_response(error),
                None => "08006", // connection_failure
            },
            Self::Refused(_) | Self::Stale => "0A000", // feature_not_supported
            // Not deadlock_detected, which applications retry.
            Self::Deadlock | Self::StillOpen => "55000", // object_not_in_prerequisite_state
            Self::Ended => "08003",                      // connection_does_not_exist
        };
        let fields = [
            (b'S', "ERROR"),
            (b'V', "ERROR"),
            (b'C', code),
            (b'M', &self.to_string()),
        ];
        ErrorResponse::new(fields.map(|(name, value)| (name, value.to_owned())).into())
    }
}

fn message(error: &sqlx::Error) -> String {
    from_server(error).map_or_else(|| error.to_string(), |error| error.message().to_owned())
}

/// Has all the fields in "Error and Notice Message Fields" of PostgreSQL's manual.
fn server_response(error: &PgDatabaseError) -> ErrorResponse {
    let severity = match error.severity() {
        PgSeverity::Panic => "PANIC",
        PgSeverity::Fatal => "FATAL",
        _ => "ERROR",
    };
    let texts = [
        (b'S', Some(severity)),
        (b'V', Some(severity)),
        (b'C', Some(error.code())),
        (b'M', Some(error.message())),
        (b'D', error.detail()),
        (b'H', error.hint()),
        (b'W', error.r#where()),
        (b's', error.schema()),
        (b't', error.table()),
        (b'c', error.column()),
        (b'd', error.data_type()),
        (b'n', error.constraint()),
        (b'F', error.file()),
        (b'R', error.routine()),
    ];
    let texts = texts.into_iter();
    let mut fields =
        Vec::from_iter(texts.filter_map(|(name, text)| Some((name, text?.to_owned()))));
    fields.extend(error.line().map(|line| (b'L', line.to_string())));
    match error.position() {
        Some(PgErrorPosition::Original(position)) => fields.push((b'P', position.to_string())),
        Some(PgErrorPosition::Internal { position, query }) => {
            fields.extend([(b'p', position.to_string()), (b'q', query.to_owned())]);
        }
        None => {}
    }
    ErrorResponse::new(fields)
}

/// The failures of a loan that decide its result.
#[derive(Default)]
pub(crate) struct Failures {
    /// The first failure of the loan itself. The work cannot have done what it would do on a real connection.
    own: Option<Cause>,
    /// The latest error of a statement, other than those that only follow from an earlier one.
    latest: Option<Cause>,
    /// Whether the work has continued after `latest`. It is then the cause only of an error that quotes it.
    has_recovered: bool,
    /// Whether a statement has failed outside the driver's transactions, so that no other can succeed.
    pub(crate) is_aborted: bool,
    /// Whether the work has tried another statement after that.
    has_ignored_abort: bool,
}

#[derive(Clone)]
pub(crate) struct Cause {
    class: ErrorClass,
    text: String,
    /// Whether the text quotes an error of the server.
    is_from_server: bool,
}

impl Cause {
    /// Adds the remedy for code that has caught this error outside its transactions, as it could with autocommit.
    fn ignored(mut self) -> Self {
        self.text += "; this aborted the lent transaction, so return the error, avoid it with ON CONFLICT, or run the \
                      statement in a transaction of the driver";
        self
    }

    /// Keeps the delay or rejection of `source`, and its types for the application's classifiers.
    pub(crate) fn into_error(self, source: Option<HandlerError>) -> HandlerError {
        // The inbox cannot recognize another driver's error, and would log its values.
        let is_unmarked = self.is_from_server && !self.text.contains(FROM_DATABASE);
        let origin = if is_unmarked { FROM_DATABASE } else { "" };
        Classified {
            class: self.class,
            text: format!("{origin}{}", self.text),
            source: source.map(|error| error.into_error().into()),
        }
        .into()
    }
}

impl Failures {
    pub(crate) fn record(&mut self, failure: &Failure) {
        let class = match failure {
            Failure::Statement(error) | Failure::Savepoint(error) => Postgres::classify(error),
            Failure::Refused(_) => ErrorClass::Statement,
            // The idle connection may only have been waiting for a slow service.
            Failure::Deadlock | Failure::StillOpen => ErrorClass::Other,
            Failure::Stale => ErrorClass::Schema,
            // The work has abandoned this statement.
            Failure::Ended => return,
        };
        let cause = match (failure, &self.latest) {
            (Failure::Statement(error) | Failure::Savepoint(error), Some(earlier))
                if sqlstate(error) == Some(IN_FAILED_TRANSACTION) =>
            {
                self.has_ignored_abort |= self.is_aborted;
                earlier.clone()
            }
            _ => Cause {
                class,
                text: failure.to_string(),
                is_from_server: matches!(
                    failure,
                    Failure::Statement(sqlx::Error::Database(_))
                        | Failure::Savepoint(sqlx::Error::Database(_))
                ),
            },
        };
        match failure {
            // A driver that retries after one of these would have the same snapshot and the same locks.
            Failure::Statement(error)
                if !matches!(
                    sqlstate(error),
                    Some(SERIALIZATION_FAILURE | DEADLOCK_DETECTED)
                ) =>
            {
                (self.latest, self.has_recovered) = (Some(cause), false);
            }
            _ => drop(self.own.get_or_insert(cause)),
        }
    }

    /// Only the server and the connection can abort the transaction.
    pub(crate) const fn record_outside_transaction(&mut self, failure: &Failure) {
        self.is_aborted |= matches!(
            failure,
            Failure::Statement(sqlx::Error::Database(_) | sqlx::Error::Io(_))
        );
    }

    pub(crate) const fn record_success(&mut self) {
        self.has_recovered = true;
    }

    /// Programs expect constraint violations and catch them. After any other error, a rollback is just the cleanup.
    pub(crate) fn record_rollback(&mut self) {
        self.has_recovered |= self
            .latest
            .as_ref()
            .is_some_and(|cause| cause.class == ErrorClass::Statement);
    }

    /// Returns the loan's own failure, which the work may have ignored.
    pub(crate) fn own(&self) -> Option<HandlerError> {
        self.own.clone().map(|cause| cause.into_error(None))
    }

    /// Returns the reason why the loan can no longer succeed, if there is one.
    pub(crate) fn fatal(&self) -> Option<HandlerError> {
        let latest = self.latest.clone().filter(|_| self.is_aborted);
        self.own()
            .or_else(|| Some(latest?.ignored().into_error(None)))
    }

    /// Returns the failure that made the work return `error`, if there is one. Its text includes that error's.
    pub(crate) fn cause_of(&self, error: &HandlerError) -> Option<Cause> {
        let (cause, mut text) = (self.latest.as_ref()?, with_causes(error.inner()));
        if !text.contains(&cause.text) {
            if self.has_recovered {
                return None;
            }
            text = format!("{text} (after the database error: {})", cause.text);
        }
        let cause = Cause { text, ..*cause };
        Some(if self.has_ignored_abort {
            cause.ignored()
        } else {
            cause
        })
    }
}

/// Describes a failure of the socket, for which no message is to blame.
pub(crate) fn outage(error: io::Error) -> HandlerError {
    let text = format!(
        "cannot lend the transaction through a socket in any of {:?}; check the limit on open files, or set TMPDIR to \
         a writable folder with a short path",
        *PARENTS
    );
    let cause = Cause {
        class: ErrorClass::Outage,
        text,
        is_from_server: false,
    };
    cause.into_error(Some(error.into()))
}
