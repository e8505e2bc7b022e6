//! The owners of records, and of the rows that a record's retention applies to.

/// The outbox or a consumer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Owner {
    Outbox,
    Consumer(String),
}

impl Owner {
    pub(crate) fn consumer(&self) -> Option<&str> {
        match self {
            Self::Outbox => None,
            Self::Consumer(name) => Some(name),
        }
    }

    /// Returns the CLI command that applies `action` to the owner's record.
    pub(crate) fn command(&self, action: &str) -> String {
        match self {
            Self::Outbox => format!("inbox outbox {action}"),
            Self::Consumer(name) => format!("inbox consumers {action} {name}"),
        }
    }
}
