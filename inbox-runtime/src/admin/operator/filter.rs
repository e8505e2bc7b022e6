//! A choice of dead letters, as a person types it.

use std::time::{Duration, UNIX_EPOCH};

use crate::db::{DeadLetterQuery, DeadLetterReason};

/// All conditions hold together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "cli", derive(clap::Args), command(about = None, long_about = None))]
pub(crate) struct Filter {
    /// Only those of this consumer
    #[cfg_attr(feature = "cli", arg(long))]
    pub(crate) consumer: Option<String>,
    /// Only those from this source
    #[cfg_attr(feature = "cli", arg(long))]
    pub(crate) source: Option<String>,
    /// Only those with this reason, such as attempts_exhausted
    #[cfg_attr(feature = "cli", arg(long))]
    pub(crate) reason: Option<DeadLetterReason>,
    /// Only messages of this type
    #[cfg_attr(feature = "cli", arg(long = "type", value_name = "TYPE"))]
    pub(crate) message_type: Option<String>,
    /// Only the message with this id
    #[cfg_attr(feature = "cli", arg(long))]
    pub(crate) message_id: Option<String>,
    /// Only those up to this number
    #[cfg_attr(feature = "cli", arg(long, value_name = "NUMBER"))]
    pub(crate) through: Option<i64>,
    /// When they were counted, in microseconds since 1970. What has failed since is left out.
    #[cfg_attr(feature = "cli", arg(skip))]
    pub(crate) counted_at: Option<i64>,
}

impl Filter {
    pub(crate) fn query(&self) -> DeadLetterQuery {
        let mut query = DeadLetterQuery::new();
        query = self.consumer.iter().fold(query, DeadLetterQuery::consumer);
        query = self.source.iter().fold(query, DeadLetterQuery::source);
        query = self.reason.into_iter().fold(query, DeadLetterQuery::reason);
        query = self
            .message_type
            .iter()
            .fold(query, DeadLetterQuery::message_type);
        query = self
            .message_id
            .iter()
            .fold(query, DeadLetterQuery::message_id);
        let counted_at = self
            .counted_at
            .and_then(|time| UNIX_EPOCH.checked_add(Duration::from_micros(time.unsigned_abs())));
        query = counted_at
            .into_iter()
            .fold(query, DeadLetterQuery::failed_by);
        self.through
            .into_iter()
            .fold(query, DeadLetterQuery::through)
    }

    /// The conditions that a person has given, by their names.
    pub(crate) fn conditions(&self) -> [(&'static str, Option<&str>); 5] {
        [
            ("consumer", self.consumer.as_deref()),
            ("source", self.source.as_deref()),
            ("reason", self.reason.map(DeadLetterReason::as_str)),
            ("type", self.message_type.as_deref()),
            ("message id", self.message_id.as_deref()),
        ]
    }
}
