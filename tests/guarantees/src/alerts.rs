//! Queries on a list of alerts.

use inbox_runtime::monitor::{Alert, AlertKind, Monitor};

use crate::waiting::eventually;
use crate::{Sandbox, TestDatabase};

/// Waits until a process has an alert of this kind.
pub async fn until_raised(monitor: &Monitor, kind: AlertKind) {
    let is_raised = || async { monitor.health().alerts.has(kind) };
    eventually(&format!("{kind:?} is raised"), is_raised).await;
}

/// Waits until a process has no alert of this kind.
pub async fn until_cleared(monitor: &Monitor, kind: AlertKind) {
    let is_cleared = || async { !monitor.health().alerts.has(kind) };
    eventually(&format!("{kind:?} clears"), is_cleared).await;
}

/// Waits until `Admin::status` lists exactly `count` alerts of this kind, and returns them.
pub async fn until_listed<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    count: usize,
    kind: AlertKind,
) -> Vec<Alert> {
    let admin = sandbox.admin().await;
    let listed = || async {
        let mut alerts = Box::pin(admin.status()).await.expect("no status").alerts;
        alerts.retain(|alert| alert.kind == kind);
        alerts
    };
    let has_count = || async { listed().await.len() == count };
    eventually(&format!("{count} of {kind:?}"), has_count).await;
    listed().await
}

/// The methods that tests add to the alerts of a process or of `Admin::status`.
pub trait AlertsExt {
    /// Returns `true` if there is an alert of this kind.
    fn has(&self, kind: AlertKind) -> bool;

    /// Returns the consumer or source of each alert of this kind.
    fn subjects(&self, kind: AlertKind) -> Vec<String>;

    /// Returns all alerts, one per line.
    fn text(&self) -> String;
}

impl AlertsExt for [Alert] {
    fn has(&self, kind: AlertKind) -> bool {
        self.iter().any(|alert| alert.kind == kind)
    }

    fn subjects(&self, kind: AlertKind) -> Vec<String> {
        self.iter()
            .filter(|alert| alert.kind == kind)
            .map(|alert| alert.subject.clone())
            .filter_map(|subject| subject.consumer.or(subject.source))
            .collect()
    }

    fn text(&self) -> String {
        Vec::from_iter(self.iter().map(Alert::to_string)).join("\n")
    }
}
