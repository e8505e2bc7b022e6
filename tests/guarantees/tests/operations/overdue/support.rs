use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{BuilderExt as _, Sandbox, TestDatabase};
use inbox_runtime::InboxBuilder;
use inbox_runtime::admin::{Admin, Role, Status};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::testing::TimeLimit;

pub(super) const INTERVAL: Duration = Duration::from_millis(250);
pub(super) const THRESHOLD: Duration = Duration::from_secs(1);

/// Shortens the settings. Every retry comes sooner than the threshold, so only a message's whole age can exceed it.
pub(super) fn shortened<Db: TestDatabase>(inbox: InboxBuilder<Db>) -> InboxBuilder<Db> {
    inbox
        .fast_polls()
        .report_interval(INTERVAL)
        .behind_threshold(THRESHOLD)
        .retry(
            RetryPolicy::default()
                .first_delay(INTERVAL)
                .max_delay(INTERVAL),
        )
}

pub(super) async fn until<Db: TestDatabase>(
    admin: &Admin<Db, impl Role>,
    what: &str,
    holds: impl Fn(&Status) -> bool,
) -> Status {
    let mut limit = TimeLimit::new(Duration::from_mins(1));
    loop {
        let status = Box::pin(admin.status()).await.unwrap();
        if holds(&status) {
            return status;
        }
        assert!(
            limit.has_time_left(),
            "not within a minute: {what}\n{}",
            status.alerts.text()
        );
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Waits for an alert about an overdue message that has all `parts`, and returns the text of all alerts.
pub(super) async fn until_explained<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    parts: &[&str],
) -> String {
    let is_explained = |status: &Status| {
        let mut overdue = status
            .alerts
            .iter()
            .filter(|it| it.kind == AlertKind::Overdue);
        overdue.any(|alert| {
            parts
                .iter()
                .all(|part| alert.detail.to_string().contains(part))
        })
    };
    until(&sandbox.admin().await, &format!("{parts:?}"), is_explained)
        .await
        .alerts
        .text()
}
