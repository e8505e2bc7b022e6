//! The documents in `inbox_reports`. Other versions read them too, so fields are only added.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::db::{Report, Subscriptions, TableSize, Unfinished};
use crate::observe::{Alert, Counts};
use crate::settings::Subscription;

/// One process's report for one minute.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProcessReport {
    pub(crate) process: String,
    /// Minutes since the Unix epoch, by the database's clock.
    pub(crate) minute: u64,
    /// The time until the next report, or `None` if the process has stopped.
    pub(crate) next_in: Option<Duration>,
    /// Whether each source is up.
    pub(crate) sources: BTreeMap<String, bool>,
    pub(crate) namespace: Option<String>,
    pub(crate) has_relay: bool,
    pub(crate) alerts: Vec<Alert>,
    /// The counts for this minute. Messages without a handler are listed under an empty name.
    pub(crate) consumers: BTreeMap<String, MessageCounts>,
    /// Each consumer's processed messages per second since the previous report.
    pub(crate) rates: BTreeMap<String, f64>,
    /// The number of deliveries for each subscription since the process started.
    pub(crate) subscriptions: Vec<(Subscription, u64)>,
    /// The subscriptions of inline handlers.
    pub(crate) inline: BTreeSet<Subscription>,
    /// The waiting messages that the process takes.
    pub(crate) leases: Vec<Subscriptions>,
    /// The [queue name](inbox_core::Source::queue_name) of each source that has one.
    pub(crate) queues: BTreeMap<String, String>,
}

impl ProcessReport {
    /// Returns the consumer and type of each subscription to a source that the process receives from.
    pub(crate) fn subscriptions_to(&self, source: &str) -> BTreeSet<(&str, Option<&str>)> {
        let all = self.subscriptions.iter().map(|(it, _)| it);
        all.filter(|it| it.source.as_deref() == Some(source) && self.sources.contains_key(source))
            .map(|it| (it.consumer.as_str(), it.message_type.as_deref()))
            .collect()
    }
}

impl Report for ProcessReport {
    const KIND: &'static str = "process";
}

/// The outcomes of a consumer's messages over a period of time.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Admin, AdminError, InboxDatabase};
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for (name, consumer) in admin.status().await?.consumers {
///     let counts = consumer.last_hour();
///     println!("{name}: {} processed, {} failures", counts.processed, counts.failures);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MessageCounts {
    /// Messages that were processed.
    pub processed: u64,
    /// Deliveries that were duplicates.
    pub duplicates: u64,
    /// Attempts that failed.
    pub failures: u64,
    /// Messages that were dead-lettered.
    pub dead_letters: u64,
}

impl MessageCounts {
    pub(super) const fn between(before: &Counts, now: &Counts) -> Self {
        Self {
            processed: now.processed - before.processed,
            duplicates: now.duplicates - before.duplicates,
            failures: now.failures - before.failures,
            dead_letters: now.dead_letters - before.dead_letters,
        }
    }

    pub(crate) const fn add(&mut self, more: Self) {
        self.processed = self.processed.saturating_add(more.processed);
        self.duplicates = self.duplicates.saturating_add(more.duplicates);
        self.failures = self.failures.saturating_add(more.failures);
        self.dead_letters = self.dead_letters.saturating_add(more.dead_letters);
    }
}

/// The last measurement of the tables.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TablesReport {
    pub(crate) unfinished: Unfinished,
    pub(crate) tables: Vec<TableSize>,
}

impl Report for TablesReport {
    const KIND: &'static str = "tables";
}
