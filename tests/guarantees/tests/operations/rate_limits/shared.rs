//! Replicas, backlogs and ordering keys, on each database.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use inbox_guarantees::alerts::until_listed;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, from_orders,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::ConsumerState;
use inbox_runtime::config::Rate;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{
    HandlerError, MessageId, Outcome, SourceConfig, State, Steps, Tx, inbox_handler,
};
use sqlx::Postgres;

use super::{HOUR, HOURLY, Provider, WAITING, ids, replica};

/// The number of times that a handler has started.
type Runs = Arc<AtomicUsize>;

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    pub(super) async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(provider): State<Provider>,
    ) -> Result<(), HandlerError> {
        steps
            .limited("provider")
            .run("charge", |_| provider.call(id.as_str()))
            .await?;
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn counted(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        provider: State<Provider>,
        State(runs): State<Runs>,
    ) -> Result<(), HandlerError> {
        runs.fetch_add(1, SeqCst);
        charge(order, steps, id, provider).await
    }

    #[inbox_handler(consumer = "billing", on = "Refund")]
    async fn without_limit(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        steps
            .run("refund", async |_| Ok::<_, HandlerError>(()))
            .await?;
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn three_replicas_and_a_deploy_stay_within_one_rate() {
        let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
        let start = async || {
            replica(&sandbox, &provider, Rate::per_second(20))
                .await
                .register(charge::handler())
                .start()
                .await
        };
        let (old, second, third) = (start().await, start().await, start().await);
        let began = Instant::now();
        ids(30).for_each(|id| sandbox.publish(order(&id)));
        sandbox.until_acked().await;
        let new = start().await;
        old.stop().await;
        sandbox.until_count(30, "ledger").await;
        for running in [second, third, new] {
            running.stop().await;
        }
        provider.assert_rate(began, 20);
        assert_eq!(provider.calls().len(), 30);
        sandbox.assert_stored_exactly(ids(30)).await;
        assert_eq!(sandbox.count("inbox_attempts WHERE attempts > 0").await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backlog_waits_in_the_database_and_other_messages_pass_it() {
        let (sandbox, provider, runs) = (Db::fresh(2).await, Provider::default(), Runs::default());
        let start = async |rate| {
            let inbox = replica(&sandbox, &provider, rate)
                .await
                .state(Arc::clone(&runs));
            let inbox = inbox
                .register(counted::handler())
                .register(without_limit::handler());
            inbox
                .report_interval(Duration::from_millis(100))
                .behind_threshold(Duration::from_secs(1))
                .start()
                .await
        };
        let running = start(HOURLY).await;
        ids(40).for_each(|id| sandbox.publish(order(&id)));
        sandbox
            .deliver(order("refund").message_type("Refund"))
            .await;
        assert_eq!(sandbox.ledger_rows("refund").await, 1);
        assert_eq!(sandbox.count(WAITING).await, 39);

        let admin = sandbox.admin().await;
        eventually("the status has all 39 messages", || async {
            let status = Box::pin(admin.status()).await.unwrap();
            matches!(&*status.rate_limits, [it] if it.name == "provider" && it.consumer == "billing" && it.messages == 39)
                && status.consumers["billing"].due == 39
        })
        .await;
        let alert = until_listed(&sandbox, 1, AlertKind::Behind)
            .await
            .remove(0)
            .to_string();
        assert!(
            alert.contains("wait for the rate limit `provider`"),
            "{alert}"
        );
        let status = Box::pin(admin.status()).await.unwrap();
        assert_eq!(status.consumers["billing"].state, ConsumerState::Behind);
        assert_eq!(status.limits["provider"].rates, ["1/h"]);
        assert!(status.limits["provider"].per_second.keys().eq(["billing"]));
        assert_eq!((provider.calls().len(), runs.load(SeqCst)), (1, 40));
        assert_eq!(
            sandbox.count("inbox_steps").await,
            2,
            "a message that waits has not begun"
        );
        assert_eq!(sandbox.count("inbox_attempts WHERE attempts > 0").await, 0);
        running.stop().await;

        // The alert's remedy.
        let running = start(Rate::per_second(200)).await;
        sandbox.until_count(41, "ledger").await;
        until_listed(&sandbox, 0, AlertKind::Behind).await;
        running.stop().await;
        assert_eq!(provider.calls().len(), 40);
        sandbox
            .assert_stored_exactly(ids(40).chain(["refund".to_owned()]))
            .await;
    }

    mod slow {
        use super::*;

        #[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
        async fn stored(
            order: OrderPlaced,
            steps: Steps<Db>,
            id: MessageId,
            provider: State<Provider>,
        ) -> Result<(), HandlerError> {
            charge(order, steps, id, provider).await
        }

        #[inbox_handler(consumer = "billing", order_by = "payload:/account")]
        async fn ordered(
            order: OrderPlaced,
            steps: Steps<Db>,
            id: MessageId,
            provider: State<Provider>,
        ) -> Result<(), HandlerError> {
            charge(order, steps, id, provider).await
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn each_key_keeps_its_order_in_both_modes() {
            for is_stored in [false, true] {
                let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
                let inbox = replica(&sandbox, &provider, Rate::per_second(8)).await;
                let inbox = if is_stored {
                    inbox.register(stored::handler())
                } else {
                    inbox.register(ordered::handler())
                };
                let (running, began) = (inbox.start().await, Instant::now());
                let ids = |account| (0..6).map(move |n| format!("{account}/{n}"));
                for (first, second) in ids("acc-1").zip(ids("acc-2")) {
                    for id in [first, second] {
                        let payload = format!(r#"{{"account":"{}","amount":100}}"#, &id[..5]);
                        sandbox.publish(inbox_runtime::Envelope::new(payload).id(id));
                    }
                }
                sandbox.until_count(12, "ledger").await;
                let parked = running.monitor().total().parked;
                running.stop().await;
                assert!(is_stored || parked > 0);
                provider.assert_rate(began, 8);
                for (account, mut done) in [
                    ("acc-1", sandbox.ledger().await),
                    ("acc-2", sandbox.ledger().await),
                    ("acc-1", provider.calls()),
                    ("acc-2", provider.calls()),
                ] {
                    done.retain(|id| id.starts_with(account));
                    assert_eq!(done, Vec::from_iter(ids(account)), "stored: {is_stored}");
                }
            }
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn the_messages_behind_a_waiting_head_are_in_the_backlog() {
            for is_stored in [false, true] {
                let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
                let inbox = replica(&sandbox, &provider, HOURLY)
                    .await
                    .report_interval(Duration::from_millis(100));
                let inbox = if is_stored {
                    inbox.register(stored::handler())
                } else {
                    inbox.register(ordered::handler())
                };
                let (running, admin) = (inbox.start().await, sandbox.admin().await);
                ids(20).for_each(|id| sandbox.publish(order(&id)));
                sandbox.until_count(1, WAITING).await;
                eventually("the status has 19 messages", || async {
                    let status = Box::pin(admin.status()).await.unwrap();
                    matches!(&*status.rate_limits, [it] if it.messages == 19)
                        && status.consumers["billing"].due == 19
                })
                .await;
                running.stop().await;
                assert_eq!(sandbox.ledger().await, ["m-0"]);
            }
        }

        #[inbox_handler(consumer = "billing", on = "Refund")]
        async fn without_steps(_: OrderPlaced, _: &mut Tx<Db>) -> Result<(), HandlerError> {
            Err(HandlerError::throttled("provider", HOUR))
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_direct_call_is_told_when_to_return() {
            let (sandbox, provider) = (Db::fresh(8).await, Provider::default());
            let inbox = sandbox
                .builder()
                .source("orders", SourceConfig::without_broker());
            let inbox = inbox
                .rate_limit("provider", Rate::per_second(1))
                .state(provider.clone());
            let inbox = inbox
                .register(charge::handler())
                .register(without_steps::handler())
                .build()
                .await
                .unwrap();
            let began = Instant::now();
            for id in ids(3) {
                while let Outcome::Retry(delay) =
                    inbox.process(from_orders(order(&id))).await.unwrap()
                {
                    tokio::time::sleep(delay).await;
                }
            }
            provider.assert_rate(began, 1);
            sandbox.assert_stored_exactly(ids(3)).await;

            for message in [order("refund").message_type("Refund"), order("later")] {
                let outcome = inbox.process(from_orders(message)).await.unwrap();
                assert!(
                    matches!(outcome, Outcome::Retry(delay) if delay > HOUR / 2),
                    "{outcome:?}"
                );
            }
            assert_eq!(provider.calls(), Vec::from_iter(ids(3)));
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_clock_that_was_set_back_does_not_stop_the_limit() {
            let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
            let running = replica(&sandbox, &provider, Rate::per_second(100))
                .await
                .register(charge::handler())
                .start()
                .await;
            sandbox.deliver(order("m-0")).await;
            sandbox.run("UPDATE inbox_reports SET written_at = '2999-01-01 00:00:00' WHERE kind = 'rate_limit'").await;
            sandbox
                .run("UPDATE inbox_limits SET written_at = written_at * 2")
                .await;
            sandbox.publish(order("m-1"));
            sandbox.until_count(2, "ledger").await;
            running.stop().await;
            sandbox.assert_stored_exactly(ids(2)).await;
        }
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_works_behind_a_transaction_pooler() {
    let (sandbox, provider) = (Postgres::fresh(2).await, Provider::default());
    let pooler: sqlx::postgres::PgConnectOptions = inbox_guarantees::environment("PGBOUNCER_URL")
        .parse()
        .unwrap();
    let pooler = pooler.database(sandbox.pool.connect_options().get_database().unwrap());
    let inbox = sandbox
        .inbox_on(sqlx::PgPool::connect_lazy_with(pooler))
        .behind_transaction_pooler();
    let inbox = inbox
        .rate_limit("provider", Rate::per_second(20))
        .state(provider.clone());
    let (running, began) = (
        inbox.register(postgres::charge::handler()).start().await,
        Instant::now(),
    );
    ids(10).for_each(|id| sandbox.publish(order(&id)));
    sandbox.until_count(10, "ledger").await;
    running.stop().await;
    provider.assert_rate(began, 20);
    sandbox.assert_stored_exactly(ids(10)).await;
}
