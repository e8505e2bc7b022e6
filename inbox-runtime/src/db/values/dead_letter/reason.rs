//! The reasons for which a message becomes a dead letter.

use std::fmt;
use std::str::FromStr;

/// The reason why a message was dead-lettered.
///
/// # Examples
///
/// ```
/// use inbox_runtime::admin::DeadLetterReason;
///
/// assert_eq!(DeadLetterReason::Rejected.as_str(), "rejected");
/// assert_eq!("undecodable".parse::<DeadLetterReason>(), Ok(DeadLetterReason::Undecodable));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// The message id is missing or invalid.
    InvalidId,
    /// The message's [tenant](crate::guide::tenants) is missing or invalid. A replay reads it again.
    InvalidTenant,
    /// No handler is registered for the message type.
    UnknownType,
    /// The payload cannot be decoded.
    Undecodable,
    /// The handler failed `max_attempts` times.
    AttemptsExhausted,
    /// The handler or the source's transform rejected the message.
    Rejected,
    /// The handler committed the inbox's transaction itself. The claim is kept, and an operator must check whether the
    /// handler's changes are complete.
    HandlerCommitted,
    /// The transaction ended while the handler ran behind a [transaction
    /// pooler](crate::guide::databases#hosted-postgresql-and-poolers), so its later writes may have been committed
    /// without a claim. Only a forced replay runs the message.
    EscapedWrites,
    /// The consumer has an open or discarded dead letter with the same id and another type or payload. Only a
    /// forced replay runs the message.
    Blocked,
    /// A message with the same id and another type or payload was processed or is waiting. Its claim is kept. Only a
    /// forced replay runs the message.
    Collision,
    /// The stored handler has `order_by`, but the message has no ordering key. A replay runs it without ordering.
    NoOrderingKey,
    /// The value that the handler's `not_before` refers to is not a valid time. A replay runs the message immediately.
    InvalidTime,
    /// The creation time that the handler's `created_at` refers to is missing, malformed or too far in the future. A
    /// replay reads it again, and a forced replay runs the message without one.
    InvalidCreatedAt,
    /// The message was created before the consumer's [watermark](crate::guide::retention), so it may be a duplicate
    /// whose claim was purged. Only a forced replay runs it.
    Late,
    /// An operator [dead-lettered](crate::admin::Messages::dead_letter) the message while it was waiting.
    Canceled,
    /// A newer version wrote a reason that this version does not know. The entry blocks copies of its message, and only
    /// a forced replay runs it.
    Unknown,
}

impl DeadLetterReason {
    /// All reasons that this version writes.
    pub const ALL: &[Self] = &[
        Self::InvalidId,
        Self::InvalidTenant,
        Self::UnknownType,
        Self::Undecodable,
        Self::AttemptsExhausted,
        Self::Rejected,
        Self::HandlerCommitted,
        Self::EscapedWrites,
        Self::Blocked,
        Self::Collision,
        Self::NoOrderingKey,
        Self::InvalidTime,
        Self::InvalidCreatedAt,
        Self::Late,
        Self::Canceled,
    ];

    /// Returns the string that is saved in the `reason` column.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InvalidId => "invalid_id",
            Self::InvalidTenant => "invalid_tenant",
            Self::UnknownType => "unknown_type",
            Self::Undecodable => "undecodable",
            Self::AttemptsExhausted => "attempts_exhausted",
            Self::Rejected => "rejected",
            Self::HandlerCommitted => "handler_committed",
            Self::EscapedWrites => "escaped_writes",
            Self::Blocked => "blocked",
            Self::Collision => "collision",
            Self::NoOrderingKey => "no_ordering_key",
            Self::InvalidTime => "invalid_time",
            Self::InvalidCreatedAt => "invalid_created_at",
            Self::Late => "late",
            Self::Canceled => "canceled",
            Self::Unknown => "unknown",
        }
    }

    pub(in crate::db) fn from_column(text: &str) -> Self {
        text.parse().unwrap_or(Self::Unknown)
    }

    /// Returns `true` if an entry with this reason keeps its claim.
    ///
    /// Later copies of the message are then treated as duplicates, and the entry does not block them.
    #[must_use]
    pub const fn keeps_claim(self) -> bool {
        matches!(self, Self::HandlerCommitted | Self::Collision)
    }
}

impl FromStr for DeadLetterReason {
    type Err = UnknownReason;

    fn from_str(word: &str) -> Result<Self, UnknownReason> {
        let known = Self::ALL
            .iter()
            .copied()
            .find(|reason| reason.as_str() == word);
        known.ok_or_else(|| UnknownReason {
            word: word.to_owned(),
        })
    }
}

/// The error returned when parsing a string that is not a [`DeadLetterReason`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{word}` is not a dead letter reason; expected one of: {}", Vec::from_iter(DeadLetterReason::ALL.iter().map(|reason| reason.as_str())).join(", "))]
pub struct UnknownReason {
    word: String,
}

impl fmt::Display for DeadLetterReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl serde::Serialize for DeadLetterReason {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_parsed_from_their_names() {
        for reason in DeadLetterReason::ALL.iter().copied() {
            assert_eq!(reason.as_str().parse(), Ok(reason));
        }
        assert_eq!(
            DeadLetterReason::from_column("poison"),
            DeadLetterReason::Unknown
        );
        let error = "poison"
            .parse::<DeadLetterReason>()
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("`poison`") && error.contains("rejected"),
            "{error}"
        );
    }
}
