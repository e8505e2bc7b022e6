//! The status and the overview show a rate limit and its holds, and the alert's command ends one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use inbox_guarantees::alerts::until_listed;
use inbox_guarantees::http::Client;
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, order};
use inbox_runtime::config::Rate;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};
use sqlx::Sqlite;

use crate::cli::{inbox, url_of};
use crate::dashboard::serve;

#[inbox_handler(consumer = "payouts")]
async fn pay(
    order: OrderPlaced,
    steps: Steps<Sqlite>,
    id: MessageId,
    was_refused: State<Arc<AtomicBool>>,
) -> Result<(), HandlerError> {
    let call = async |_| match was_refused.0.swap(true, SeqCst) {
        true => Ok(()),
        false => Err(HandlerError::throttled("bank", Duration::from_hours(1))),
    };
    steps.limited("bank").key("-shop").run("pay", call).await?;
    Ok(Sqlite::bill(&mut *steps.begin().await, &order, id.as_str()).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_is_shown_with_its_limit_and_the_alerts_command_ends_it() {
    let sandbox = Sqlite::fresh(6).await;
    let service = sandbox
        .inbox()
        .register(pay::handler())
        .state(Arc::<AtomicBool>::default());
    let service = service
        .rate_limit("bank", Rate::per_minute(600))
        .report_interval(Duration::from_millis(100));
    let running = service.fast_polls().start().await;
    sandbox.deliver(order("m-1")).await;
    let alert = until_listed(&sandbox, 1, AlertKind::Throttled)
        .await
        .remove(0)
        .to_string();
    let page = Client::default().get(&serve(&sandbox.pool).await).await;
    for shown in [&inbox(&url_of(&sandbox), "status", 1).await, page.text()] {
        assert!(
            ["600/m", "payouts", "-shop", "asked for"]
                .iter()
                .all(|it| shown.contains(it)),
            "{shown}"
        );
    }
    let command = alert
        .split('`')
        .find_map(|it| it.strip_prefix("inbox "))
        .unwrap();
    inbox(&url_of(&sandbox), &format!("{command} --yes"), 0).await;
    sandbox.until_count(1, "ledger").await;
    inbox(&url_of(&sandbox), &format!("{command} --yes"), 2).await;
    running.stop().await;
}
