//! Alerts for states that would otherwise be silent, and the commands that act on a consumer.

use std::time::Duration;

use inbox_guarantees::redis::TestStream;
use inbox_guarantees::{OrderPlaced, Running, TestDatabase, eventually, on_each_database, order};
use inbox_runtime::brokers::{Cron, MemoryBroker, Tick};
use inbox_runtime::{
    CircuitBreaker, Envelope, Format, HandlerError, Inbox, InboxBuilder, Place, Retention,
    RetryPolicy, Tx, inbox_handler,
};
use sqlx::{Pool, Postgres};

use crate::cli::{asked, inbox, url_of};
use crate::scene::{Scene, Served, World};

const HOUR: Duration = Duration::from_hours(1);
const LONG_AGO: &str = "'2020-01-01 00:00:00'";

fn builder<Db: Served>(pool: &Pool<Db>) -> InboxBuilder<Db> {
    Inbox::builder(pool.clone())
        .concurrency(1)
        .state(World::default())
        .retention(Retention::default().purge(None))
        .poll_interval(Duration::from_millis(100))
        .report_interval(Duration::from_millis(200))
}

fn billing<Db: Served>(pool: &Pool<Db>, broker: &MemoryBroker) -> InboxBuilder<Db> {
    let [charge, _] = Db::handlers();
    builder(pool)
        .source("orders", broker.queue("orders"))
        .register(charge)
}

async fn start<Db: Served>(builder: InboxBuilder<Db>) -> Running {
    Running::start(builder.build().await.unwrap())
}

/// Waits until exactly `count` alerts contain `text`.
async fn until_alerts<Db: Served>(pool: &Pool<Db>, count: usize, text: &str) {
    let tables = inbox_runtime::Tables::default();
    let admin = inbox_runtime::Admin::open(pool.clone(), &tables)
        .await
        .unwrap();
    eventually(&format!("{count} alerts with {text:?}"), || async {
        let alerts = admin.status().await.unwrap().alerts;
        alerts.iter().filter(|alert| alert.contains(text)).count() == count
    })
    .await;
}

#[inbox_handler(consumer = "audit")]
async fn audit(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

on_each_database! {
    slow: mysql, sqlite;

    async fn update(pool: &Pool<Db>, sql: String) {
        sqlx::query(sqlx::AssertSqlSafe(format!("UPDATE {sql}"))).execute(pool).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_long_wait_raises_an_alert_that_names_its_message() {
        let scene = Scene::<Db>::new().await;
        let pool = &scene.sandbox.pool;
        scene.broker.publish("bills", order("ok-4").key("eve").header("due", "2062-01-01T00:00:00Z"));
        scene.broker.publish("bills", order("slow-2").key("joe"));
        scene.until(1, "inbox_messages WHERE message_id = 'slow-2' AND delayed_since IS NOT NULL").await;
        update(pool, format!("inbox_messages SET stored_at = {LONG_AGO} WHERE message_id = 'ok-4'")).await;
        until_alerts(pool, 0, "inbox waiting show").await;

        scene.broker.publish("bills", order("ok-5").key("eve"));
        update(pool, format!("inbox_messages SET delayed_since = {LONG_AGO} WHERE message_id = 'slow-2'")).await;
        let removed = format!("consumer_name = 'removed', next_attempt_at = {LONG_AGO}");
        update(pool, format!("inbox_messages SET {removed} WHERE message_id = 'slow-1'")).await;
        for (message, alert) in [
            ("ok-4", "`invoices` will block its ordering key for more than 1 hour"),
            ("slow-2", "`invoices` has been failing or postponed for more than 1 hour"),
            ("slow-1", "`removed` has been due for more than 5 minutes"),
        ] {
            let id = scene.id(&format!("inbox_messages WHERE message_id = '{message}'")).await;
            until_alerts(pool, 1, &format!("{alert}; run `inbox waiting show {id}`")).await;
        }
        scene.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_closes_the_breaker_in_every_process() {
        let (sandbox, brokers) = (Db::fresh(10).await, [MemoryBroker::new(), MemoryBroker::new()]);
        let breaker = CircuitBreaker::default().failure_threshold(1);
        let mut processes = Vec::new();
        for broker in &brokers {
            processes.push(start(billing(&sandbox.pool, broker).circuit_breaker(breaker)).await);
        }
        // The second round shows that a command takes effect only once.
        for round in 0..2 {
            for (n, broker) in brokers.iter().enumerate() {
                broker.publish("orders", Envelope::new("not JSON").id(format!("m-{round}-{n}")));
            }
            until_alerts(&sandbox.pool, 2, "open circuit breaker").await;
            asked(&url_of(&sandbox), "consumers close-breaker billing", 0).await;
            until_alerts(&sandbox.pool, 0, "open circuit breaker").await;
        }
        for process in processes {
            process.stop().await;
        }
    }

    #[inbox_handler(consumer = "settlement")]
    async fn settle(_tick: Tick, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_tick_that_was_skipped_during_downtime_raises_an_alert() {
        let sandbox = Db::fresh(10).await;
        let pool = &sandbox.pool;
        let hourly = |name: &'static str, hours: u32| Cron::new(name, "@hourly").catch_up(hours * HOUR);
        let settlement = |hours| {
            let inbox = builder(pool).register(settle::handler()).shared_id_space(["late", "on-time"]);
            inbox.source("on-time", hourly("a", hours))
        };
        let first = start(settlement(4).source("late", hourly("b", 1))).await;
        let claims = "SELECT count(*) FROM inbox_processed_messages";
        eventually("the ticks ran", || async { Db::number(pool, claims).await >= 5 }).await;
        until_alerts(pool, 0, "no inbox is running").await;
        until_alerts(pool, 0, "has missed").await;
        first.stop().await;

        update(pool, format!("inbox_processed_messages SET received_at = {LONG_AGO}")).await;
        let second = start(settlement(2).source("late", hourly("b", 2))).await;
        until_alerts(pool, 1, "`late` has missed messages: the tick at").await;
        until_alerts(pool, 0, "`on-time`").await;
        second.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canary_and_a_pause_name_the_consumers_that_they_affect() {
    let (sandbox, broker) = (Postgres::fresh(10).await, MemoryBroker::new());
    let (pool, url) = (&sandbox.pool, &url_of(&sandbox));
    let old = start(billing(pool, &broker)).await;
    let new = start(billing(pool, &broker).register(audit::handler())).await;
    until_alerts(pool, 1, "source `orders` run the consumer `audit`").await;
    old.stop().await;
    until_alerts(pool, 0, "only some processes").await;

    let question = inbox(url, "consumers pause billing", 1).await;
    assert!(question.contains("also stops `audit`"), "{question}");
    let paused = asked(url, "consumers pause billing --yes", 0).await;
    assert_eq!(paused["result"], "1 paused, which also stops `audit`");
    until_alerts(pool, 1, "also stops `audit`").await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_has_an_alert_while_a_transform_holds_it() {
    let (sandbox, broker, world) = (
        Postgres::fresh(10).await,
        MemoryBroker::new(),
        World::default(),
    );
    let registry = world.clone();
    let format = Format::new()
        .id([Place::IdProperty])
        .max_hold(HOUR)
        .transform(move |envelope| {
            let found = registry.is_fixed().then_some(envelope);
            async { found.ok_or_else(|| HandlerError::new("the registry is down")) }
        });
    let [_, invoice] = Postgres::handlers();
    let inbox = builder(&sandbox.pool).source("bills", broker.queue("bills"));
    let running = start(inbox.format("bills", format).register(invoice)).await;
    broker.publish("bills", order("ok-1").key("ada"));
    until_alerts(&sandbox.pool, 1, "`bills` is held").await;
    world.fix();
    until_alerts(&sandbox.pool, 0, "`bills` is held").await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_that_were_trimmed_unread_raise_an_alert_and_the_rest_are_processed() {
    let (sandbox, stream) = (Postgres::fresh(10).await, TestStream::new().await);
    stream.publish(&["m-1", "m-2", "m-3", "m-4"]).await;
    stream
        .run("XREADGROUP GROUP $group me COUNT 1 NOACK STREAMS $key >")
        .await;
    stream.run("XTRIM $key MAXLEN 1").await;
    let [charge, _] = Postgres::handlers();
    let running = start(
        builder(&sandbox.pool)
            .source("orders", stream.source())
            .register(charge),
    )
    .await;
    until_alerts(&sandbox.pool, 1, "read them (at least 2)").await;
    eventually("m-4 is billed", || async {
        sandbox.ledger_rows("m-4").await == 1
    })
    .await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lasting_conflicts_are_not_infrastructure_faults() {
    #[inbox_handler(consumer = "billing")]
    async fn conflict(_order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
        sqlx::query("DO $$ BEGIN RAISE serialization_failure; END $$")
            .execute(tx)
            .await?;
        Ok(())
    }
    let (sandbox, broker) = (Postgres::fresh(10).await, MemoryBroker::new());
    let inbox = builder(&sandbox.pool)
        .source("orders", broker.queue("orders"))
        .register(conflict::handler())
        .retry(RetryPolicy::default().max_conflict_runs(2))
        .build()
        .await
        .unwrap();
    let (monitor, running) = (inbox.monitor(), Running::start(inbox));
    for n in 0..10 {
        broker.publish("orders", order(&format!("m-{n}")));
    }
    until_alerts(&sandbox.pool, 1, "is failing on every message").await;
    assert_eq!(monitor.total().infrastructure, 0);
    running.stop().await;
}

mod slow {
    use super::*;
    use crate::browser::Browser;
    use crate::dashboard::{look_at, serve};

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_pauses_and_resumes_a_consumer() {
        let (sandbox, browser) = tokio::join!(Postgres::fresh(10), Browser::start());
        let (pool, broker) = (&sandbox.pool, MemoryBroker::new());
        let running = start(billing(pool, &broker).register(audit::handler())).await;
        until_alerts(pool, 0, "no inbox is running").await;
        look_at(&browser, &serve(pool).await, &["consumers"]).await;
        browser.click("Pause", "billing").await;
        browser.sees("which also stops `audit`").await;
        browser.click("Confirm", "").await;
        browser.sees("pause consumer `billing`: done").await;
        browser.click("Resume", "billing").await;
        browser.sees("resume consumer `billing`: done").await;
        browser.click("Close breaker", "audit").await;
        browser.sees("breaker of consumer `audit`: done").await;
        running.stop().await;
    }
}
