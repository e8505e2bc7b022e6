//! Waiting messages get their turns from the present: the rate, the consumers that run, and the rows that are left.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::Rate;
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};

use super::{HOURLY, Provider, WAITING, ids, replica};

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(provider): State<Provider>,
    ) -> Result<(), HandlerError> {
        let limited = steps.limited("provider");
        limited
            .run("charge", |_| provider.call(id.as_str()))
            .await?;
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "resets", on = "Reset", mode = "stored")]
    async fn reset(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        provider: State<Provider>,
    ) -> Result<(), HandlerError> {
        charge(order, steps, id, provider).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn consumers_take_turns_and_a_paused_one_leaves_its_turns_to_the_others() {
        let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
        let start = async |rate| {
            let inbox = replica(&sandbox, &provider, rate).await;
            inbox
                .register(charge::handler())
                .register(reset::handler())
                .start()
                .await
        };
        let resets =
            |from| (from..from + 5).map(|n| order(&format!("reset-{n}")).message_type("Reset"));
        let (running, admin) = (start(HOURLY).await, sandbox.admin().await);
        ids(21).for_each(|id| sandbox.publish(order(&id)));
        sandbox.until_count(20, WAITING).await;
        resets(0).for_each(|it| sandbox.publish(it));
        sandbox.until_count(25, WAITING).await;
        running.stop().await;

        let fast = start(Rate::per_second(10)).await;
        sandbox
            .until_count(5, "ledger WHERE msg_id LIKE 'reset-%'")
            .await;
        // On a busy machine, a message can miss its turn. Its next one is up to three seconds later.
        let calls = provider.calls();
        let early = calls.iter().take(20).filter(|it| it.starts_with("reset"));
        assert!(early.count() >= 3, "{calls:?}");
        sandbox.until_count(26, "ledger").await;
        fast.stop().await;

        let running = start(HOURLY).await;
        (21..31).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
        resets(5).for_each(|it| sandbox.publish(it));
        sandbox.until_count(15, WAITING).await;
        running.stop().await;
        admin.pause("billing").await.unwrap();
        let running = start(Rate::per_second(100)).await;
        sandbox.until_count(31, "ledger").await;
        assert_eq!(
            sandbox
                .count("inbox_limit_waits WHERE consumer_name = 'billing'")
                .await,
            10
        );
        admin.resume("billing").await.unwrap();
        sandbox.until_count(41, "ledger").await;
        running.stop().await;
        assert_eq!(provider.calls().len(), 41);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_turn_passes_messages_that_are_gone_and_ends_no_other_delay() {
        let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
        let start = async |rate| {
            replica(&sandbox, &provider, rate)
                .await
                .register(charge::handler())
                .start()
                .await
        };
        let (running, admin) = (start(HOURLY).await, sandbox.admin().await);
        for id in ids(30).chain(["later".to_owned(), "last".to_owned()]) {
            sandbox.deliver(order(&id)).await;
        }
        running.stop().await;
        let backlog = Filter::new().consumer("billing").message_ids(ids(30));
        assert_eq!(
            Box::pin(admin.messages().dead_letter_all(&backlog, drop))
                .await
                .unwrap(),
            29
        );
        let postpone = format!(
            "UPDATE inbox_messages SET next_attempt_at = {} WHERE message_id = 'later'",
            Db::in_seconds(600)
        );
        sandbox.run(&postpone).await;
        sandbox
            .run("UPDATE inbox_limit_waits SET written_at = written_at - 60000000")
            .await;

        // With a turn for each of those, the last message would wait for over two minutes.
        let running = start(Rate::new(1, Duration::from_secs(4))).await;
        sandbox.until_count(2, "ledger").await;
        eventually("the queue is empty", || async {
            sandbox.count("inbox_limit_waits").await == 0
        })
        .await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-0", "last"]);
        assert_eq!(
            Box::pin(admin.messages().count_delayed(&Filter::new()))
                .await
                .unwrap(),
            1
        );
    }
);
