//! What is counted.

/// One for each field of [`Counts`](super::Counts).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Processed,
    Duplicate,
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
    /// In the order of their numbers.
    pub(super) const ALL: [Self; 12] = [
        Self::Processed,
        Self::Duplicate,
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
