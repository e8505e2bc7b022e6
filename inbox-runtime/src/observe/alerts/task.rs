//! The alert for a background task that keeps failing.

use std::error::Error;
use std::time::Duration;

use tokio::time::Instant;

use super::active::Alerts;
use super::alert::{AlertKind, Subject};
use super::detail::AlertDetail;
use crate::db::FailureText;

/// A task keeps failing once it has failed this often in a row, and for this long.
const MIN_FAILURES: u32 = 3;
const MIN_TIME: Duration = Duration::from_secs(5);

/// How long a task may wait for locks or for the pool instead. Background work yields to handlers on purpose.
const MAX_BUSY_TIME: Duration = Duration::from_mins(5);

/// The recent results of one background task. Each task has its own, so only its own success clears its alert.
#[derive(Debug)]
pub(crate) struct TaskHealth {
    alerts: Alerts,
    /// When the failures began, and how many there have been.
    failing: Option<(Instant, u32)>,
}

impl TaskHealth {
    /// `task` is a name for operators, such as `purge`. A task that serves one source also has its name.
    pub(crate) fn new(alerts: &Alerts, task: &str, source: Option<&str>) -> Self {
        let subject = Subject {
            task: Some(task.to_owned()),
            source: source.map(str::to_owned),
            ..Subject::default()
        };
        Self {
            alerts: alerts.about(subject),
            failing: None,
        }
    }

    pub(crate) fn record_success(&mut self) {
        if self.failing.take().is_some() {
            self.alerts.set(AlertKind::TaskFailing, None);
        }
    }

    pub(crate) fn record_failure(&mut self, error: &(dyn Error + 'static)) {
        self.record(error, MIN_TIME);
    }

    /// Records a failure that only means that other work came first.
    pub(crate) fn record_busy(&mut self, error: &(dyn Error + 'static)) {
        self.record(error, MAX_BUSY_TIME);
    }

    fn record(&mut self, error: &(dyn Error + 'static), patience: Duration) {
        let (since, failures) = self.failing.get_or_insert((Instant::now(), 0));
        *failures = failures.saturating_add(1);
        if *failures >= MIN_FAILURES && since.elapsed() >= patience {
            let (task, error) = (
                self.alerts.subject().describe(),
                FailureText::of_error(error),
            );
            let detail = AlertDetail::new(format!("{task} keeps failing")).cause(error.as_str());
            self.alerts.set(AlertKind::TaskFailing, Some(detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_failure_alerts_and_only_its_own_task_clears_it() {
        let alerts = Alerts::default();
        let details = || Vec::from_iter(alerts.all().into_iter().map(|alert| alert.to_string()));
        let [mut purge, mut poll] = ["purge", "poll"].map(|it| TaskHealth::new(&alerts, it, None));
        let error = io::Error::other("denied");
        for _ in 0..MIN_FAILURES {
            purge.record_failure(&error);
            poll.record_busy(&error);
        }
        assert!(details().is_empty());

        advance(MIN_TIME).await;
        purge.record_failure(&error);
        poll.record_busy(&error);
        assert_eq!(
            details(),
            ["the background task `purge` keeps failing: denied"]
        );

        advance(MAX_BUSY_TIME).await;
        poll.record_busy(&error);
        purge.record_success();
        assert_eq!(
            details(),
            ["the background task `poll` keeps failing: denied"]
        );
    }
}
