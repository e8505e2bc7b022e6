//! The events that are counted.

/// A counted event. Each variant corresponds to a field of [`Counts`](super::Counts).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Processed,
    Duplicate,
    Ignored,
    DeadLetter,
    Stored,
    Parked,
    Failure,
    Conflict,
    InProgressElsewhere,
    Infrastructure,
    UnknownCommit,
    Collision,
    NotStored,
}

impl Event {
    /// Must be in declaration order, because events are used as indexes.
    pub(super) const ALL: [Self; 13] = [
        Self::Processed,
        Self::Duplicate,
        Self::Ignored,
        Self::DeadLetter,
        Self::Stored,
        Self::Parked,
        Self::Failure,
        Self::Conflict,
        Self::InProgressElsewhere,
        Self::Infrastructure,
        Self::UnknownCommit,
        Self::Collision,
        Self::NotStored,
    ];
}
