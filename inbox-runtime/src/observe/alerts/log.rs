//! Logs health alerts as errors once they have lasted for minutes. Brief problems cause only warnings.

use std::time::Duration;

use indexmap::IndexMap;
use tokio::time::{Instant, sleep};

use super::alert::{Alert, AlertKind};
use crate::log_mask::masked;

/// A `tracing-subscriber` filter that shows the inbox's logs and silences its client libraries.
///
/// The broker clients log an error for every failed connection attempt, and the RabbitMQ client also logs errors when
/// the inbox inspects a queue. The inbox reports the relevant failures itself, together with how to fix them. Append
/// `,inbox_runtime=debug` to log every message.
///
/// It also turns off sqlx's log of slow statements, because waiting for a lock would fill it with long statements.
///
/// # Examples
///
/// ```
/// let filter = std::env::var("RUST_LOG").unwrap_or(inbox_runtime::LOG_FILTER.into());
/// tracing_subscriber::fmt().with_env_filter(filter).init();
/// ```
pub const LOG_FILTER: &str = "info,sqlx=warn,sqlx::query=off,lapin=off,async_nats=off,rdkafka=off,librdkafka=off,aws_smithy_runtime=error";

/// How long an alert must last to be logged as an error. A server restart or a single fault clears sooner.
const ALERT_AFTER: Duration = Duration::from_mins(2);

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const REPEAT: Duration = Duration::from_mins(1);

/// Logs each alert as an error every minute once it has lasted for [`ALERT_AFTER`]. Runs until dropped.
pub(crate) async fn log_alerts(alerts: impl Fn() -> Vec<Alert>) {
    // For each alert of the last check: when to log it next, and whether it has been logged.
    let mut schedule = IndexMap::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let now = Instant::now();
        let mut previous = std::mem::take(&mut schedule);
        // A dead letter was logged when it was written, and may rightly stay open for days.
        for mut alert in alerts()
            .into_iter()
            .filter(|it| it.kind != AlertKind::DeadLetters)
        {
            let key = (alert.kind, alert.subject.clone());
            let next = match previous.swap_remove(&key) {
                None => (now + ALERT_AFTER, false),
                Some(next @ (log_at, _)) if now < log_at => next,
                Some(_) => {
                    let age = alert.since.and_then(|since| since.elapsed().ok());
                    let minutes = age.map(|age| age.as_secs() / 60);
                    alert.detail.cause = alert.detail.cause.map(masked);
                    tracing::error!(kind = ?alert.kind, minutes, "the inbox needs attention: {alert}");
                    (now + REPEAT, true)
                }
            };
            schedule.insert(key, next);
        }
        for ((kind, subject), (_, was_logged)) in previous {
            if was_logged {
                tracing::info!(?kind, "an alert about {} has cleared", subject.describe());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read as _};
    use std::sync::Arc;

    use inbox_core::__internal::errors::FROM_DATABASE;

    use super::*;
    use crate::observe::{Alerts, ConditionTracker};

    #[tokio::test(start_paused = true)]
    async fn an_outage_logs_an_error_every_minute_starting_with_the_second() {
        let (mut reader, writer) = io::pipe().unwrap();
        let log = tracing_subscriber::fmt().with_writer(Arc::new(writer));
        let logging =
            tracing::subscriber::set_default(log.with_ansi(false).without_time().finish());
        let alerts = Alerts::default();
        let database = ConditionTracker::of_database(&alerts);
        let outages = async {
            for seconds in [95, 210] {
                database.record_down(&io::Error::other(format!("{FROM_DATABASE}refused 'ada'")));
                sleep(Duration::from_secs(seconds)).await;
                database.record_up();
                sleep(2 * REPEAT).await;
            }
        };
        tokio::select! {
            () = log_alerts(|| alerts.all()) => {}
            () = outages => {}
        }
        drop(logging);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let levels = text
            .lines()
            .map(|line| line.split_whitespace().next().unwrap());
        assert_eq!(Vec::from_iter(levels), ["ERROR", "ERROR", "INFO"], "{text}");
        assert!(
            text.contains("cannot use the database") && text.contains("refused '*'"),
            "{text}"
        );
    }
}
