//! The alerts that this process takes from the verdict on all processes.
//!
//! They are kept apart from its own, which it reports. Two processes would otherwise keep each other's alerts alive.

use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use super::alert::{Alert, AlertKind, Subject};
use super::detail::AlertDetail;

/// The alerts, and the time at which they become stale. `None` unless the process is reporting.
#[derive(Debug, Default)]
pub(crate) struct SharedAlerts(Mutex<Option<(Vec<Alert>, Instant)>>);

impl SharedAlerts {
    pub(crate) fn replace(&self, alerts: Vec<Alert>, lifetime: Duration) {
        *self.0.lock() = Some((alerts, Instant::now() + lifetime));
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Adds them to the process's `own` alerts, which take precedence because they quote their errors.
    pub(crate) fn add_to(&self, mut own: Vec<Alert>) -> Vec<Alert> {
        let shared = match &*self.0.lock() {
            Some((alerts, stale_at)) if Instant::now() < *stale_at => alerts.clone(),
            Some(_) => vec![stale_verdict(None)],
            None => return own,
        };
        for alert in shared {
            if !own.iter().any(|it| it.is_same_as(&alert)) {
                own.push(alert);
            }
        }
        own.sort_by_key(|it| it.kind);
        own
    }
}

pub(crate) fn stale_verdict(since: Option<SystemTime>) -> Alert {
    let detail = AlertDetail::new(
        "the counts of unfinished messages are stale, so a consumer may be behind without an alert",
    )
    .remedy("check the processes' logs for the background tasks `counts` and `report`");
    Alert::new(AlertKind::NotReporting, Subject::default(), since, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_good_verdict_that_is_not_renewed_becomes_an_alert() {
        let shared = SharedAlerts::default();
        shared.replace(Vec::new(), Duration::from_hours(1));
        assert_eq!(shared.add_to(Vec::new()), []);
        shared.replace(Vec::new(), Duration::ZERO);
        assert_eq!(shared.add_to(Vec::new())[0].kind, AlertKind::NotReporting);
    }
}
