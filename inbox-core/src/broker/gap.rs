//! Messages that a source can no longer deliver.

use crate::message::Envelope;

/// Messages that a source can no longer deliver, for example because the broker deleted them before they were read.
///
/// Return it from [`Source::gap`](crate::adapter::Source::gap) or [`Source::skipped`](crate::adapter::Source::skipped).
/// The inbox keeps consuming, and raises an alert until an operator clears it. Report only gaps that the broker's
/// positions prove. A jump between two deliveries is no proof, because compaction and filters also cause one.
///
/// # Examples
///
/// ```
/// # use inbox_core::adapter::Gap;
/// let gap = Gap::new("billing/orders/0", 12, "8 records expired before they were read; raise the retention");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// Identifies the reader and its log, such as a group and a partition. It must be the same in every process.
    pub reader: String,
    /// The position in that log at which the gap ends. Gaps with the same reader and end are the same loss.
    pub end: i64,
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
    pub fn new(reader: impl Into<String>, end: i64, description: impl Into<String>) -> Self {
        Self {
            reader: reader.into(),
            end,
            description: description.into(),
            last: None,
        }
    }
}
