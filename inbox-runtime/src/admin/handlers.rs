//! The counts and times of each handler.

use std::time::{Duration, SystemTime};

use crate::reports::documents::{HandlerReport, MessageCounts};
use crate::reports::fleet::Consumer;

/// The activity of one handler across all processes, during the same period as its consumer's rates.
///
/// # Examples
///
/// ```
/// # fn example(consumer: inbox_runtime::admin::ConsumerStatus) {
/// for handler in consumer.handlers {
///     println!("{}: {:?} per call", handler.name, handler.mean);
/// }
/// # }
/// ```
#[derive(Debug, Clone, serde::Serialize)]
#[non_exhaustive]
pub struct HandlerStatus {
    /// The handler, as `name (file:line)`.
    pub name: String,
    /// The length of that period, which ends with the latest reports.
    #[serde(with = "crate::serde_time")]
    pub period: Duration,
    /// The outcomes of its messages.
    pub counts: MessageCounts,
    /// The mean time of a call, or `None` if none has ended.
    #[serde(with = "crate::serde_time")]
    pub mean: Option<Duration>,
    /// Its part of the time for which the consumer kept workers busy, from 0 to 1.
    pub share: f64,
    /// When it last got a message or a retry, or `None` if it has had none since the running processes started.
    #[serde(with = "crate::serde_time")]
    pub last_message_at: Option<SystemTime>,
}

impl HandlerStatus {
    pub(super) fn all_of(consumer: &Consumer<'_>) -> Vec<Self> {
        let handlers = consumer.handlers();
        let busy: f64 = handlers.values().map(|it| it.busy.as_secs_f64()).sum();
        let windows = consumer.running.iter().map(|(it, _)| it.limits.window);
        let period = windows.max().unwrap_or_default();
        let status = |(name, report): (&str, HandlerReport)| Self {
            name: name.to_owned(),
            period,
            counts: report.counts,
            last_message_at: consumer.last_messages.get(name).copied().flatten(),
            mean: report
                .time
                .checked_div(report.calls.try_into().unwrap_or(u32::MAX)),
            share: report.busy.as_secs_f64() / busy.max(f64::MIN_POSITIVE),
        };
        handlers.into_iter().map(status).collect()
    }
}
