//! Why a message is waiting, as operators see it.

/// The reason why a message is waiting.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{WaitingEntry, WaitingState};
/// # fn example(entries: Vec<WaitingEntry>) {
/// let due = entries.iter().filter(|entry| entry.state == WaitingState::Due).count();
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum WaitingState {
    /// It can run, and waits for a process to take it.
    Due,
    /// Its handler or transform failed or postponed it, and the delay has not passed.
    Delayed,
    /// Its `not_before` time has not come.
    Scheduled,
    /// Another message with the same ordering key must finish first, and has not failed.
    Queued,
    /// Its ordering key is [blocked](crate::admin::BlockedKey) by a message that has failed.
    Blocked,
}

impl WaitingState {
    /// All states.
    pub const ALL: &[Self] = &[
        Self::Due,
        Self::Delayed,
        Self::Scheduled,
        Self::Queued,
        Self::Blocked,
    ];

    /// Returns the state's name, such as `blocked`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Due => "due",
            Self::Delayed => "delayed",
            Self::Scheduled => "scheduled",
            Self::Queued => "queued",
            Self::Blocked => "blocked",
        }
    }

    pub(in crate::db) fn parse(name: &str) -> Self {
        let mut all = Self::ALL.iter().copied();
        all.find(|it| it.as_str() == name).unwrap_or(Self::Due)
    }
}
