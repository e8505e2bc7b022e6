//! What passes by itself is a warning. What stays wrong for minutes is an error, and somebody has to be told.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::monitor::Monitor;

/// A filter for `tracing-subscriber` that shows what an inbox says, without the noise of the clients below it.
///
/// They log an error for each failed try to connect, and RabbitMQ's for each question about a queue. The inbox reports
/// what matters of that, with the remedy. Add `,inbox_runtime=debug` to see each message.
///
/// ```
/// let filter = std::env::var("RUST_LOG").unwrap_or(inbox_runtime::LOG_FILTER.into());
/// tracing_subscriber::fmt().with_env_filter(filter).init();
/// ```
pub const LOG_FILTER: &str =
    "info,sqlx=warn,lapin=off,async_nats=off,rdkafka=off,librdkafka=off,aws_smithy_runtime=error";

/// From when on a alert is an error. A restart of a server is over sooner, and so is the health's memory of one fault.
pub(crate) const ALERT_AFTER: Duration = Duration::from_mins(2);

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const REPEAT: Duration = Duration::from_mins(1);

/// Logs an error each minute while the inbox has needed attention for [`ALERT_AFTER`]. Never ends, and may be dropped.
pub(crate) async fn log_alerts(monitor: Monitor) {
    loop {
        let fine_at = Instant::now();
        let mut has_told = false;
        sleep(CHECK_INTERVAL).await;
        while let alerts @ [_, ..] = &*monitor.health().alerts() {
            if fine_at.elapsed() >= ALERT_AFTER {
                has_told = true;
                tracing::error!(
                    minutes = fine_at.elapsed().as_secs() / 60,
                    "the inbox needs attention: {}",
                    alerts.join("; ")
                );
            }
            sleep(if has_told { REPEAT } else { CHECK_INTERVAL }).await;
        }
        if has_told {
            tracing::info!("the inbox needs no more attention");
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
    async fn an_outage_is_an_error_each_minute_from_the_second_on() {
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
