//! A process that has lost the database says what it holds, and the guide's recipe makes it let go.

use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, assert_in_guide, bill, eventually, order,
};
use inbox_runtime::monitor::Condition;
use inbox_runtime::{HandlerError, Inbox, MessageId, Tx, inbox_handler, shutdown_signal};
use sqlx::Postgres;
use sqlx::postgres::PgPoolOptions;

// From monitoring.md:

async fn run(inbox: Inbox<sqlx::Postgres>, limit: Duration) {
    let monitor = inbox.monitor();
    let is_cut_off =
        || matches!(monitor.health().database, Condition::Down { since, .. } if since > limit);
    let cut_off = async {
        while !is_cut_off() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    let stop = async {
        tokio::select! {
            () = shutdown_signal() => {}
            () = cut_off => tracing::error!("stopping after {limit:?} without the database"),
        }
    };
    inbox.run_until(stop).await;
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("cut_off.rs"));
}

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_without_the_database_names_its_deliveries_and_stops() {
    let sandbox = Postgres::fresh(8).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let pool = PgPoolOptions::new()
        .acquire_timeout(Duration::from_secs(2))
        .connect_lazy_with(options);
    let inbox = sandbox
        .inbox_on(pool)
        .register(charge::handler())
        .fast_polls();
    let inbox = inbox.build().await.unwrap();
    let monitor = inbox.monitor();
    let running = tokio::spawn(run(inbox, Duration::from_secs(5)));
    sandbox.deliver(order("m-0")).await;

    proxy.refuse();
    proxy.cut();
    (1..=3).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
    eventually("the alert names the deliveries", || async {
        let alerts = monitor.health().alerts.text();
        alerts.contains("holds 3 deliveries, and stopping it gives them to the others")
    })
    .await;
    eventually("it stops", || async { running.is_finished() }).await;

    let other = sandbox.inbox().register(charge::handler()).start().await;
    sandbox.until_count(4, "ledger").await;
    other.stop().await;
}
