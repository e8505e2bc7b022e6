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
        let problem = if name.is_empty() {
            Some("it is empty".to_owned())
        } else if name.len() > Self::MAX_BYTES {
            Some(format!(
                "it has {} bytes, at most {} are allowed",
                name.len(),
                Self::MAX_BYTES
            ))
        } else {
            name.chars()
                .find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.')))
                .map(|c| format!("it contains {c:?}; use ASCII letters, digits, `_`, `-`, `.`"))
        };
        match problem {
            None => Ok(Self(name.into())),
            Some(problem) => Err(InvalidConsumerName {
                name: name.to_owned(),
                problem,
            }),
        }
    }

    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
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
