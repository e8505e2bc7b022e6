//! Each process knows the part of the status that concerns it, and the status says what was seen of each process.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_listed, until_raised};
use inbox_guarantees::{BuilderExt as _, EventLog, OrderPlaced, TestDatabase as _, order};
use inbox_runtime::admin::ProcessState;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, MessageId, SourceConfig, Tx, inbox_handler};
use sqlx::Postgres;

use super::support::{INTERVAL, shortened, until};

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(_: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> Result<(), HandlerError> {
    if id.as_str() == "bad" {
        sqlx::query("SELECT secret FROM ledger").execute(tx).await?;
    }
    Ok(())
}

#[inbox_handler(consumer = "mail", on = "OrderShipped")]
async fn notify(_: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_adopts_the_alerts_of_its_consumers_and_the_outbox_and_never_reports_them() {
    let sandbox = Postgres::fresh(20).await;
    let start = |queue, handler| {
        shortened(sandbox.builder())
            .source(queue, sandbox.broker.queue(queue))
            .register(handler)
            .start()
    };
    let (billing, mail) = (
        start("orders", charge::handler()).await,
        start("events", notify::handler()).await,
    );
    sandbox.deliver(order("bad")).await;
    sandbox
        .deliver(order("unrouted").message_type("Unknown"))
        .await;
    for kind in [
        AlertKind::SchemaMismatch,
        AlertKind::Overdue,
        AlertKind::DeadLetters,
    ] {
        until_raised(&billing.monitor(), kind).await;
    }
    let without_relay = "INSERT INTO inbox_outbox (message_id, destination, payload, created_at)
        VALUES ('m-1', 'receipts', '1', now() - interval '1 hour')";
    sandbox.run(without_relay).await;
    until_raised(&mail.monitor(), AlertKind::OutboxBehind).await;
    let health = mail.monitor().health();
    assert!(health.is_ready() && health.alerts.len() == 1, "{health:?}");

    let status = Box::pin(sandbox.admin().await.status()).await.unwrap();
    assert!(status.alerts.text().contains("secret"));
    assert!(
        !status
            .processes
            .iter()
            .any(|it| it.alerts.has(AlertKind::Overdue)),
        "{status:?}"
    );
    assert_eq!(
        sandbox
            .count("inbox_reports WHERE kind <> 'process' AND report LIKE '%secret%'")
            .await,
        0
    );

    sandbox.run("DELETE FROM inbox_outbox").await;
    until_cleared(&mail.monitor(), AlertKind::OutboxBehind).await;
    tokio::join!(billing.stop(), mail.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exhausted_pool_is_reported_by_a_running_process() {
    let sandbox = Postgres::fresh(2).await;
    let options = sandbox.pool.options().clone().max_connections(5);
    let pool = options
        .acquire_timeout(Duration::from_secs(3))
        .connect_lazy(&sandbox.url)
        .unwrap();
    let running = shortened(sandbox.inbox_on(pool.clone()))
        .register(charge::handler())
        .start()
        .await;
    let mut requests = Vec::new();
    while requests.len() < 5 {
        requests.extend(pool.acquire().await);
    }
    let admin = sandbox.admin().await;
    let status = until(&admin, "the pool is the headline", |it| {
        it.alerts
            .first()
            .is_some_and(|alert| alert.kind == AlertKind::PoolExhausted)
    })
    .await;
    assert_eq!(status.processes[0].state, ProcessState::Running);

    drop(requests);
    until(&admin, "nothing needs attention", |it| it.alerts.is_empty()).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_that_die_before_their_first_interval_are_a_crash_loop() {
    let sandbox = Postgres::fresh(10).await;
    let start = || {
        let inbox = sandbox
            .inbox_on(sandbox.lazy_pool(8))
            .report_interval(Duration::from_mins(1));
        inbox.register(charge::handler()).start()
    };
    for started in 1..=3 {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _running = runtime.spawn(start()).await.unwrap();
        sandbox
            .until_count(started, "inbox_reports WHERE kind = 'process'")
            .await;
        tokio::task::block_in_place(|| drop(runtime));
        sandbox
            .run("UPDATE inbox_reports SET written_at = written_at - interval '4 minutes'")
            .await;
    }
    let silent = until_listed(&sandbox, 1, AlertKind::NotReporting).await;
    assert!(
        silent
            .text()
            .contains("stopped reporting without a shutdown")
    );

    let running = start().await;
    until_listed(&sandbox, 0, AlertKind::NotReporting).await;
    until_listed(&sandbox, 1, AlertKind::CrashLoop).await;

    // The process has not had its first turn, so it now seems to have run for an hour without one.
    let old = "UPDATE inbox_reports SET report = jsonb_set(report::jsonb, '{uptime,secs}', '3600')
        WHERE kind = 'process'";
    sandbox.run(old).await;
    let stale = until_listed(&sandbox, 1, AlertKind::NotReporting).await;
    assert!(stale.text().contains("are stale"));
    running.stop().await;
}

#[tokio::test]
async fn ignored_types_and_idle_handlers_are_shown_without_an_alert() {
    let (sandbox, (log, _guard)) = (Postgres::fresh(10).await, EventLog::of_thread());
    let orders = SourceConfig::new(sandbox.broker.queue("orders")).ignore_unknown_types();
    let inbox = sandbox
        .builder()
        .source("orders", orders)
        .ignore("OrderViewed")
        .report_interval(INTERVAL);
    let running = inbox
        .register(charge::handler())
        .register(notify::handler())
        .start()
        .await;
    let send = |type_name: &str| sandbox.publish(order("m-1").message_type(type_name));
    (0..3).for_each(|_| send("order.shipped"));
    (0..30).for_each(|n| send(&format!("generated-{n}")));
    ["OrderPlaced", "OrderViewed", "OrderViewed"]
        .into_iter()
        .for_each(send);

    let status = until(&sandbox.admin().await, "all are counted", |status| {
        status.ignored.iter().map(|it| it.count).sum::<u64>() == 35
    })
    .await;
    let most = status.ignored[..3]
        .iter()
        .map(|it| (it.message_type.as_deref(), it.count, it.is_unknown));
    assert_eq!(
        Vec::from_iter(most),
        [
            (None, 11, true),
            (Some("order.shipped"), 3, true),
            (Some("OrderViewed"), 2, false)
        ]
    );
    let logged =
        ["order.shipped", "OrderViewed", "generated-29"].map(|it| log.text().matches(it).count());
    assert_eq!(logged, [1, 0, 0]);
    let has_message =
        ["billing", "mail"].map(|it| status.consumers[it].handlers[0].last_message_at.is_some());
    assert_eq!((has_message, status.alerts), ([true, false], Vec::new()));
    running.stop().await;
}
