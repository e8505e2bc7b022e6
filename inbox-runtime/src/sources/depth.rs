//! Polls a source's queue depth. This needs no assignment, so it continues while the source is blocked or paused.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::adapter::{QueueDepth, Source};

use super::checks::ask;
use crate::context::Context;
use crate::db::{FailureText, InboxDatabase};
use crate::observe::{SourceTracker, TaskHealth};

/// Applies if reports are disabled, and only the metrics need the count.
const METRICS_INTERVAL: Duration = Duration::from_secs(15);

/// Keeps the tracker's count current until the shutdown.
pub(super) async fn watch<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    name: String,
    source: Arc<dyn Source>,
    tracker: Arc<SourceTracker>,
) {
    let for_metrics = cfg!(feature = "metrics").then_some(METRICS_INTERVAL);
    let Some(interval) = cx.settings.report_interval.or(for_metrics) else {
        return;
    };
    // Gives the source time to create its queue, and still precedes the first report.
    cx.sleep(interval / 2).await;
    let mut health = TaskHealth::new(cx.monitor.alerts(), "backlog count", Some(&name));
    let mut was_failing = false;
    while let Some(result) = cx.unless_stopped(ask(source.queue_depth())).await {
        let failure = tracker.error_to_report(&result);
        if !was_failing && let Some(error) = failure {
            tracing::warn!(
                source = name,
                error = FailureText::of_error(error).masked(),
                "the source's backlog is unknown"
            );
        }
        was_failing = failure.is_some();
        tracker.record_run(&mut health, &result);
        let depth = result.unwrap_or(QueueDepth::Unknown);
        tracker.backlog.record(depth, tracker.meters.unsettled());
        if depth == QueueDepth::NoQueue {
            return;
        }
        cx.sleep(interval).await;
    }
    tracker.backlog.record(QueueDepth::Unknown, 0);
}
