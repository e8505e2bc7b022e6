//! An operator runs a schedule from the CLI and from the dashboard.

use inbox_guarantees::http::Client;
use inbox_guarantees::subscribers::{let_days_pass, subscriber};
use inbox_guarantees::{BuilderExt as _, TestDatabase as _};
use inbox_runtime::brokers::cron::Cron;
use jiff::{SignedDuration, Timestamp};
use sqlx::Sqlite;

use crate::cli::{inbox, url_of};
use crate::dashboard::serve;

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_runs_now_or_for_a_skipped_tick_after_a_confirmation() {
    let (sandbox, client) = (Sqlite::fresh(6).await, Client::default());
    // The last tick was about twelve hours ago.
    let hours = Timestamp::now().as_second() / 3600 - 12;
    let tick = |days: i64| {
        Timestamp::UNIX_EPOCH
            .checked_add(SignedDuration::from_hours(hours - 24 * days))
            .unwrap()
    };
    let cron = Cron::new("settle", format!("0 {} * * *", hours % 24))
        .catch_up(std::time::Duration::from_secs(60));
    let start = async || {
        let running = sandbox
            .build_with(cron.clone(), [subscriber("billing", &[])])
            .fast_polls()
            .start()
            .await;
        running.until_ready().await;
        running
    };
    start().await.stop().await;
    let_days_pass(&sandbox, 3).await;
    let running = start().await;

    assert!(
        inbox(&url_of(&sandbox), "schedules list", 0)
            .await
            .contains("settle")
    );
    let typo = inbox(&url_of(&sandbox), "schedules run billing setle --yes", 2).await;
    assert!(typo.contains("has only `settle`"), "{typo}");
    inbox(&url_of(&sandbox), "schedules run billing settle --yes", 0).await;
    inbox(
        &url_of(&sandbox),
        &format!("schedules run billing settle --at {} --yes", tick(1)),
        0,
    )
    .await;
    sandbox.until_count(2, "ledger").await;

    let (url, token) = (
        format!("{}?view=consumer&name=billing", serve(&sandbox.pool).await),
        "0".repeat(32),
    );
    assert!(client.get(&url).await.text().contains("run-schedule"));
    let cookie = format!("inbox_token={token}");
    let post = async |rest: &str| {
        let form =
            format!("token={token}&action=run-schedule&target=billing&schedule=settle&{rest}");
        client
            .post(&url, &[("cookie", cookie.as_str())], form)
            .await
    };
    assert!(
        post("at=")
            .await
            .text()
            .contains("in addition to its ticks")
    );
    assert_eq!(post("at=yesterday").await.status, 400);
    assert_eq!(post("at=&sure=yes").await.status, 303);
    assert_eq!(
        post(&format!("at=+{}+&sure=yes", tick(2))).await.status,
        303
    );
    sandbox.until_count(4, "ledger").await;
    running.stop().await;
    assert_eq!(
        sandbox
            .count("ledger WHERE msg_id LIKE '%settle@now-%'")
            .await,
        2
    );
    assert_eq!(
        sandbox
            .count("inbox_audit WHERE result LIKE 'queued message%'")
            .await,
        4
    );
}
