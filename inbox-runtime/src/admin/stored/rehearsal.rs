//! The report of a rehearsal.

use std::fmt::{self, Write as _};

use inbox_core::{FailureText, RowKey};

/// How many failures a report keeps.
const KEPT: usize = 1000;

/// How many of them it displays.
const SHOWN: usize = 20;

/// What a handler would make of the selected messages. Displays with the first 20 failures:
///
/// ```text
/// 298 of 300 would succeed, these 2 would not:
///   "m-17" of `billing`, because the account is closed
///   "m-80" of `billing`, because the handler did not finish within 30s
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Rehearsal {
    /// How many messages were rehearsed.
    pub tried: u64,
    /// How many of them would succeed.
    pub succeeded: u64,
    /// The first 1,000 that would not, in their order of receipt.
    pub failures: Vec<RehearsalFailure>,
}

/// A message that would not succeed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RehearsalFailure {
    /// The consumer that it is stored for.
    pub consumer: String,
    /// Its id.
    pub message_id: String,
    /// Why not, in the words that its dead letter would have.
    pub failure: String,
}

impl Rehearsal {
    pub(crate) fn note(&mut self, row: RowKey, result: Result<(), FailureText>) {
        self.tried += 1;
        match result {
            Ok(()) => self.succeeded += 1,
            Err(_) if self.failures.len() == KEPT => {}
            Err(text) => self.failures.push(RehearsalFailure {
                consumer: row.consumer,
                message_id: row.message_id,
                failure: text.as_str().to_owned(),
            }),
        }
    }
}

impl fmt::Display for Rehearsal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} would succeed", self.succeeded, self.tried)?;
        let failed = self.tried.saturating_sub(self.succeeded);
        match failed {
            0 => {}
            1 => f.write_str(", this one would not:")?,
            _ => write!(f, ", these {failed} would not:")?,
        }
        for failure in self.failures.iter().take(SHOWN) {
            write!(f, "\n  {failure}")?;
        }
        match failed.saturating_sub(SHOWN as u64) {
            0 => Ok(()),
            more => write!(f, "\n  and {more} more"),
        }
    }
}

/// One line. A failure may quote its message, so control characters are shown, not sent to the terminal.
impl fmt::Display for RehearsalFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of `{}`, because ", self.message_id, self.consumer)?;
        self.failure.chars().try_for_each(|character| {
            if character.is_control() {
                write!(f, "{}", character.escape_default())
            } else {
                f.write_char(character)
            }
        })
    }
}
