//! A pause also holds for messages that do not pass the queue, or have already left it.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase as _, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{Batch, MessageId, Outcome, Tx, inbox_handler};
use sqlx::Postgres;
use tokio::sync::Notify;

const POLL: Duration = Duration::from_millis(50);

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", batch(max = 2, linger = "3s"))]
    async fn book(orders: Batch<OrderPlaced>, tx: &mut Tx<Db>) -> sqlx::Result<()> {
        for order in &orders {
            Db::bill(tx, order, order.id().as_str()).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn process_follows_a_pause_although_the_inbox_is_not_running() {
        let sandbox = Db::fresh(6).await;
        let build = || {
            sandbox
                .builder()
                .poll_interval(POLL)
                .register(book::handler())
                .build()
        };
        let earlier = build().await.unwrap();
        assert_eq!(earlier.process(order("m-1")).await, Ok(Outcome::Processed));
        earlier
            .admin()
            .as_operator("ada")
            .pause("billing")
            .await
            .unwrap();

        let (later, paused) = (build().await.unwrap(), Ok(Outcome::Retry(POLL)));
        assert_eq!(later.process(order("m-2")).await, paused);
        eventually("the pause is noticed", || async {
            earlier.process(order("m-1")).await == paused
        })
        .await;
        assert_eq!(earlier.process(order("m-2")).await, paused);
        assert_eq!(sandbox.ledger_total().await, 1);

        earlier
            .admin()
            .as_operator("ada")
            .resume("billing")
            .await
            .unwrap();
        eventually("it resumes", || async {
            later.process(order("m-2")).await == Ok(Outcome::Processed)
        })
        .await;
        assert_eq!(sandbox.ledger_total().await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_batch_that_is_filling_up_does_not_start_during_a_pause() {
        let sandbox = Db::fresh(6).await;
        let inbox = sandbox.inbox();
        let inbox = inbox
            .poll_interval(POLL)
            .register(book::handler())
            .build()
            .await
            .unwrap();
        let (admin, running) = (inbox.admin().as_operator("ada"), Running::start(inbox));
        sandbox.publish(order("m-1"));
        eventually("it is delivered", || async {
            sandbox.broker.queue_state("orders").ready == 0
        })
        .await;
        admin.pause("billing").await.unwrap();
        eventually("it is settled", || async {
            !sandbox.broker.settled().is_empty()
        })
        .await;
        running.stop().await;
        assert_eq!(
            (
                sandbox.ledger_total().await,
                sandbox.broker.queue_state("orders").ready
            ),
            (0, 1)
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_is_counted_with_a_full_prefetch_and_during_a_pause() {
    static RELEASE: Notify = Notify::const_new();

    #[inbox_handler(consumer = "billing")]
    async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
        if id.as_str() == "slow" {
            RELEASE.notified().await;
        }
        Postgres::bill(tx, &order, id.as_str()).await?;
        Ok(())
    }

    let sandbox = Postgres::fresh(6).await;
    let inbox = sandbox
        .inbox()
        .register(charge::handler())
        .concurrency(1)
        .prefetch(2);
    let running = inbox
        .poll_interval(POLL)
        .report_interval(2 * POLL)
        .start()
        .await;
    let admin = sandbox.admin().await;
    let until_backlog = async |count: u64| {
        eventually(&format!("a backlog of {count}"), || async {
            let sources = admin.status().await.unwrap().sources;
            sources.get("orders").and_then(|it| it.backlog) == Some(count)
        })
        .await;
    };
    for id in ["slow", "m-2", "m-3"] {
        sandbox.publish(order(id));
    }
    until_backlog(3).await;
    RELEASE.notify_one();
    until_backlog(0).await;

    admin.pause("billing").await.unwrap();
    eventually("the pause is noticed", || async {
        let alerts = running.monitor().health().alerts;
        alerts.iter().any(|it| it.kind == AlertKind::Paused)
    })
    .await;
    sandbox.publish(order("m-4"));
    until_backlog(1).await;
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 3);
}
