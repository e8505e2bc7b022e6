//! Messages that a source can no longer deliver.

use crate::message::Envelope;

/// Messages that a source can no longer deliver, for example because the broker deleted them before they were read.
///
/// Return it from [`Source::gap`](crate::Source::gap). The inbox raises an alert for an hour, and keeps consuming.
///
/// # Examples
///
/// ```
/// # use inbox_core::Gap;
/// let gap = Gap::new("8 records expired before they were read; raise the topic's retention");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// Names the messages and the remedy.
    pub description: String,
    /// The last message of the gap, if the source cannot tell whether it was delivered earlier.
    ///
    /// The inbox then raises the alert only if a consumer has no record of this message, although it has a claim from
    /// before the message's [`published_at`](Envelope::published_at) time. It checks that only when the source opens.
    pub last: Option<Envelope>,
}

impl Gap {
    /// Creates a gap of messages that are known to be lost.
    #[must_use]
    pub fn new(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            last: None,
        }
    }
}
