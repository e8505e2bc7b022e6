//! The reasons for which a message becomes a dead letter.

use std::fmt;
use std::str::FromStr;

/// Why a message was given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// It has no id, or one that cannot be used.
    InvalidId,
    /// No handler takes its type.
    UnknownType,
    /// Its payload cannot be decoded.
    Undecodable,
    /// Its handler failed `max_attempts` times.
    AttemptsExhausted,
    /// Its handler rejected it.
    Rejected,
    /// Its handler ended the runtime's transaction and made its claim durable: whether the effect is complete
    /// is for a person to decide. The claim stays.
    HandlerCommitted,
    /// Another message under its id, with another payload, is an open dead letter of its consumer.
    Blocked,
    /// Another message under its id, with another payload, was processed. Its claim stays.
    Collision,
    /// Its stored handler has `order_by`, and it has no such key. A replay runs it outside any order.
    NoOrderingKey,
    /// What its handler's `not_before` names is no time. A replay runs it at once.
    InvalidTime,
}

impl DeadLetterReason {
    /// Every reason.
    pub const ALL: &[Self] = &[
        Self::InvalidId,
        Self::UnknownType,
        Self::Undecodable,
        Self::AttemptsExhausted,
        Self::Rejected,
        Self::HandlerCommitted,
        Self::Blocked,
        Self::Collision,
        Self::NoOrderingKey,
        Self::InvalidTime,
    ];

    /// The word that is stored.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InvalidId => "invalid_id",
            Self::UnknownType => "unknown_type",
            Self::Undecodable => "undecodable",
            Self::AttemptsExhausted => "attempts_exhausted",
            Self::Rejected => "rejected",
            Self::HandlerCommitted => "handler_committed",
            Self::Blocked => "blocked",
            Self::Collision => "collision",
            Self::NoOrderingKey => "no_ordering_key",
            Self::InvalidTime => "invalid_time",
        }
    }

    /// Whether an entry with this reason keeps its claim. Later copies are then duplicates, and are not
    /// blocked by the entry.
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

/// A word that is none of the reasons that this version knows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{word}` is no reason for a dead letter; the reasons are {}", Vec::from_iter(DeadLetterReason::ALL.iter().map(|reason| reason.as_str())).join(", "))]
pub struct UnknownReason {
    word: String,
}

impl fmt::Display for DeadLetterReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_known_by_their_words() {
        for reason in DeadLetterReason::ALL.iter().copied() {
            assert_eq!(reason.as_str().parse(), Ok(reason));
        }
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
