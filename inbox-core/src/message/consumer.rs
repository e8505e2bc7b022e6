//! The validated name of a consumer.

use std::fmt;
use std::sync::Arc;

/// The name under which a handler's claims are stored. Messages are deduplicated per consumer.
///
/// A name consists of 1 to [`ConsumerName::MAX_BYTES`] ASCII letters, digits, `_`, `-` or `.`. Renaming a consumer
/// creates a new one, which does not recognize the messages that were processed under the old name.
///
/// # Examples
///
/// ```
/// # use inbox_core::__internal::ConsumerName;
/// # use inbox_core::*;
/// assert!(ConsumerName::new("billing-eu.v2").is_ok());
/// assert!(ConsumerName::new("billing eu").is_err());
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConsumerName(Arc<str>);

impl ConsumerName {
    /// The maximum length of a name, in bytes.
    pub const MAX_BYTES: usize = 128;

    /// Validates `name` and creates a consumer name from it.
    ///
    /// # Errors
    ///
    /// Returns an error if the name is empty or too long, or contains a character that is not allowed.
    pub fn new(name: &str) -> Result<Self, InvalidConsumerName> {
        if Self::is_valid(name) {
            return Ok(Self(name.into()));
        }
        let offender = name.chars().find(|c| !is_allowed(*c));
        let problem = match (offender, name.len()) {
            (Some(c), _) => format!("it contains {c:?}; use ASCII letters, digits, `_`, `-`, `.`"),
            (None, 0) => "it is empty".to_owned(),
            (None, bytes) => format!(
                "it has {bytes} bytes, at most {} are allowed",
                Self::MAX_BYTES
            ),
        };
        Err(InvalidConsumerName {
            name: name.to_owned(),
            problem,
        })
    }

    pub(crate) const fn is_valid(name: &str) -> bool {
        let mut rest = name.as_bytes();
        while let [byte, tail @ ..] = rest
            && is_allowed(*byte as char)
        {
            rest = tail;
        }
        rest.is_empty() && !name.is_empty() && name.len() <= Self::MAX_BYTES
    }

    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

const fn is_allowed(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.')
}

impl fmt::Debug for ConsumerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl fmt::Display for ConsumerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The error returned when a consumer name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the consumer name {name:?} is not usable: {problem}")]
pub struct InvalidConsumerName {
    name: String,
    problem: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_and_the_offender_is_named() {
        assert!(ConsumerName::new("billing-eu.v2_x").is_ok());
        for (name, word) in [("", "empty"), ("a b", "' '"), ("é", "'é'")] {
            let error = ConsumerName::new(name).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
        assert!(ConsumerName::new(&"a".repeat(129)).is_err());
        assert!(ConsumerName::new(&"a".repeat(128)).is_ok());
    }
}
