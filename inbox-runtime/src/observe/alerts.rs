//! Logs health alerts as errors once they have lasted for minutes. Brief problems cause only warnings.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::monitor::Monitor;

/// A `tracing-subscriber` filter that shows the inbox's logs and silences its client libraries.
///
/// The broker clients log an error for every failed connection attempt, and the RabbitMQ client also logs errors when
/// the inbox inspects a queue. The inbox reports the relevant failures itself, together with how to fix them. Append
/// `,inbox_runtime=debug` to log every message.
///
/// # Examples
///
/// ```
/// let filter = std::env::var("RUST_LOG").unwrap_or(inbox_runtime::LOG_FILTER.into());
/// tracing_subscriber::fmt().with_env_filter(filter).init();
/// ```
pub const LOG_FILTER: &str =
    "info,sqlx=warn,lapin=off,async_nats=off,rdkafka=off,librdkafka=off,aws_smithy_runtime=error";

/// How long an alert must last to be logged as an error. A server restart or a single fault clears sooner.
pub(crate) const ALERT_AFTER: Duration = Duration::from_mins(2);

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const REPEAT: Duration = Duration::from_mins(1);

/// Logs an error every minute once the inbox has needed attention for [`ALERT_AFTER`]. Runs until dropped.
pub(crate) async fn log_alerts(monitor: Monitor) {
    loop {
        let healthy_at = Instant::now();
        let mut has_logged = false;
        sleep(CHECK_INTERVAL).await;
        while let alerts @ [_, ..] = &*monitor.health().alerts() {
            if healthy_at.elapsed() >= ALERT_AFTER {
                has_logged = true;
                tracing::error!(
                    minutes = healthy_at.elapsed().as_secs() / 60,
                    "the inbox needs attention: {}",
                    alerts.join("; ")
                );
            }
            sleep(if has_logged { REPEAT } else { CHECK_INTERVAL }).await;
        }
        if has_logged {
            tracing::info!("the inbox no longer needs attention");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read as _};
    use std::sync::Arc;

    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_outage_logs_an_error_every_minute_starting_with_the_second() {
        let (mut reader, writer) = io::pipe().unwrap();
        let log = tracing_subscriber::fmt().with_writer(Arc::new(writer));
        let logging =
            tracing::subscriber::set_default(log.with_ansi(false).without_time().finish());
        let none = Vec::new;
        let monitor = Monitor::new(none(), none(), Vec::new(), None, CancellationToken::new());
        let outages = async {
            for seconds in [95, 210] {
                monitor.database().record_down(&io::Error::other("refused"));
                sleep(Duration::from_secs(seconds)).await;
                monitor.database().record_up();
                sleep(2 * REPEAT).await;
            }
        };
        tokio::select! {
            () = log_alerts(monitor.clone()) => {}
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
            text.contains("the database has been down") && text.contains("refused"),
            "{text}"
        );
    }
}
