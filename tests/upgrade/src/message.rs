//! The messages, which tell their handlers how to fail.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Message {
    /// Counts the run's messages from zero, in the order of publishing. It is also the id.
    pub(crate) number: u32,
    pub(crate) consumer: Consumer,
    pub(crate) key: u32,
    /// How many attempts fail in either version. The first waits in memory, and later ones in the database.
    pub(crate) failures: u32,
    pub(crate) hold: Option<Hold>,
}

/// Lets only one version finish a message, so that the other must leave a row for it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Hold {
    pub(crate) until: Version,
    /// Whether the other version dead-letters the message, instead of retrying it.
    pub(crate) rejects: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Consumer {
    Inline,
    InlineOrdered,
    Stored,
    StoredOrdered,
    Steps,
    /// Publishes each of its messages to `Receipts`, through the outbox.
    Outbox,
    Receipts,
}

impl Consumer {
    pub(crate) const ALL: [Self; 7] = [
        Self::Inline,
        Self::InlineOrdered,
        Self::Stored,
        Self::StoredOrdered,
        Self::Steps,
        Self::Outbox,
        Self::Receipts,
    ];

    /// Returns the name of the consumer and of its source.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Inline => "inline",
            Self::InlineOrdered => "inline_ordered",
            Self::Stored => "stored",
            Self::StoredOrdered => "stored_ordered",
            Self::Steps => "steps",
            Self::Outbox => "outbox",
            Self::Receipts => "receipts",
        }
    }

    pub(crate) const fn is_ordered(self) -> bool {
        matches!(self, Self::InlineOrdered | Self::StoredOrdered)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Version {
    Old,
    New,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Old => "old",
            Self::New => "new",
        })
    }
}

impl FromStr for Version {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "old" => Ok(Self::Old),
            "new" => Ok(Self::New),
            _ => Err(format!("unknown version {name}")),
        }
    }
}
