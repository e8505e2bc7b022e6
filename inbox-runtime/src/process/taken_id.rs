//! Words the dead letter of a message whose id is taken.
//!
//! The text offers no remedy, because the right one depends on what only the user knows, and a wrong one loses events.
//! `inbox dead-letters show` lists the cases, from `admin/dead_letters/cases.rs`.

use crate::db::{Difference, FailureText};

/// What shows that an earlier message has the id.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TakenBy {
    /// It was processed or is waiting.
    Message(Difference),
    DeadLetter(Difference),
    /// Only the result of its step is left. It may have failed afterward, and have been replaced by this retry.
    Step,
}

impl TakenBy {
    pub(crate) fn explain(self) -> FailureText {
        let (difference, event) = match self {
            Self::Message(difference) => (difference, "came first"),
            Self::DeadLetter(difference) => (difference, "was dead-lettered"),
            Self::Step => (Difference::Payload, "has made an external call"),
        };
        let part = match difference {
            Difference::Type => "type",
            Difference::Payload => "payload",
        };
        FailureText::new(format_args!(
            "a message with the same id and a different {part} {event}, so this one was not applied; \
             `inbox dead-letters show ID` lists what you can do"
        ))
    }
}
