//! The reasons why a message cannot be given to a handler.

use inbox_core::__internal::IdProblem;
use inbox_core::MessageId;
use inbox_core::extract::{InvalidCreatedAt, InvalidTenant, InvalidTime, UnreadablePayload};

use super::transform::TransformError;
use crate::db::{DeadLetterReason, FailureText};

#[derive(Clone)]
pub(crate) enum Invalid {
    NoHandler(String),
    /// The headers in its row are corrupted.
    UnreadableRow(String),
    UnreadableType(UnreadablePayload),
    Untransformed(TransformError),
    /// Includes the producer's id, if that is valid.
    NoTenant(InvalidTenant, Option<MessageId>),
    NoId(IdProblem),
    NoCreatedAt(InvalidCreatedAt),
    /// The message lacks a value that its stored handler needs to schedule it.
    Incomplete(DeadLetterReason, String),
}

impl Invalid {
    pub(crate) fn text(&self) -> FailureText {
        match self {
            Self::NoHandler(text) | Self::UnreadableRow(text) | Self::Incomplete(_, text) => {
                FailureText::new(text)
            }
            Self::UnreadableType(why) => {
                FailureText::new(format_args!("the type cannot be read: {why}"))
            }
            Self::Untransformed(error) => FailureText::new(error.text()),
            Self::NoTenant(problem, _) => FailureText::new(problem),
            Self::NoId(problem) => FailureText::new(problem),
            Self::NoCreatedAt(problem) => FailureText::new(problem),
        }
    }

    pub(crate) const fn reason(&self) -> DeadLetterReason {
        match self {
            Self::NoHandler(_) | Self::UnreadableRow(_) => DeadLetterReason::UnknownType,
            Self::UnreadableType(_) => DeadLetterReason::Undecodable,
            Self::Untransformed(_) => DeadLetterReason::Rejected,
            Self::NoTenant(..) => DeadLetterReason::InvalidTenant,
            Self::NoId(_) => DeadLetterReason::InvalidId,
            Self::NoCreatedAt(_) => DeadLetterReason::InvalidCreatedAt,
            Self::Incomplete(reason, _) => *reason,
        }
    }
}

impl From<InvalidTime> for Invalid {
    fn from(why: InvalidTime) -> Self {
        Self::Incomplete(DeadLetterReason::InvalidTime, why.to_string())
    }
}
