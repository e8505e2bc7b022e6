//! The owners of records.

/// The outbox or a consumer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Owner {
    Outbox,
    Consumer(String),
}

impl Owner {
    /// Returns the CLI command that applies `action` to the owner's record.
    pub(crate) fn command(&self, action: &str) -> String {
        match self {
            Self::Outbox => format!("inbox outbox {action}"),
            Self::Consumer(name) => format!("inbox consumers {action} {name}"),
        }
    }
}
