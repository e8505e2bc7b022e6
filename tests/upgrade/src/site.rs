//! The names and addresses that the processes of one database's run share.

use std::path::PathBuf;

use crate::Result;
use crate::message::{Consumer, Version};

/// RabbitMQ's own exchange, through which the outbox sends the receipts of held messages.
pub(crate) const EXCHANGE: &str = "amq.direct";

/// The rate limit that both versions share, and the backlog with which each of its replicas starts.
pub(crate) const CALLS_PER_SECOND: u32 = 20;
pub(crate) const LIMITED_MESSAGES: usize = 80;

#[derive(Debug, Clone)]
pub(crate) struct Site {
    /// Holds the two programs and the run's files.
    pub(crate) directory: PathBuf,
    /// `postgres`, `mysql` or `sqlite`.
    pub(crate) database: String,
}

impl Site {
    pub(crate) fn new(directory: &str, database: &str) -> Self {
        Self {
            directory: directory.into(),
            database: database.to_owned(),
        }
    }

    pub(crate) fn file(&self, extension: &str) -> PathBuf {
        self.directory
            .join(&self.database)
            .with_extension(extension)
    }

    pub(crate) fn queue(&self, consumer: Consumer) -> String {
        format!("{}-{}", self.database, consumer.name())
    }

    /// Returns a routing key that leads nowhere until only replicas of `version` remain.
    pub(crate) fn route_for(&self, version: Version) -> String {
        format!("{}-for-{version}", self.database)
    }
}

/// Reads a server's address from the environment that `tests/services env` prints.
pub(crate) fn address(variable: &str) -> Result<String> {
    std::env::var(variable).map_err(|error| format!("{variable}: {error}").into())
}
