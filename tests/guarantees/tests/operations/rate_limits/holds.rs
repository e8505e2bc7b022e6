//! A service asks for a wait. Operators see that hold, and one message cannot keep it up.

use std::time::Duration;

use inbox_guarantees::alerts::until_listed;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::Rate;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};

use super::{HOUR, Provider, WAITING, ids, replica};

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

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hold_stops_every_replica_and_is_shown_until_an_operator_ends_it() {
        let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
        let start = async || {
            let inbox = replica(&sandbox, &provider, Rate::per_second(100)).await;
            inbox
                .register(charge::handler())
                .report_interval(Duration::from_millis(100))
                .start()
                .await
        };
        let first = start().await;
        sandbox.deliver(order("busy")).await;
        first.stop().await;
        let (second, admin) = (start().await, sandbox.admin().await);
        ids(5).for_each(|id| sandbox.publish(order(&id)));
        sandbox.until_acked().await;
        let alert = until_listed(&sandbox, 1, AlertKind::Throttled)
            .await
            .remove(0)
            .to_string();
        assert!(alert.contains("`inbox end-hold provider`"), "{alert}");
        let holds = Box::pin(admin.status()).await.unwrap().holds;
        let length = holds[0].until.duration_since(holds[0].since).unwrap();
        assert_eq!(
            (holds.len(), &*holds[0].name, length),
            (1, "provider", HOUR)
        );

        let (messages, one) = (
            admin.messages(),
            Filter::new().consumer("billing").message_ids(["m-0"]),
        );
        assert_eq!(Box::pin(messages.retry_now(&one, drop)).await.unwrap(), 1);
        eventually("the retried message waits again", || async {
            Box::pin(messages.count_delayed(&one)).await.unwrap() == 1
                && sandbox.count(WAITING).await == 6
        })
        .await;
        assert_eq!(
            (provider.calls(), sandbox.attempts("busy").await),
            (vec!["busy".to_owned()], 0)
        );

        assert!(admin.end_hold("provider", Some("shop")).await.is_err());
        admin.end_hold("provider", None).await.unwrap();
        sandbox.until_count(6, "ledger").await;
        until_listed(&sandbox, 0, AlertKind::Throttled).await;
        second.stop().await;
        sandbox
            .assert_stored_exactly(ids(5).chain(["busy".to_owned()]))
            .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_is_always_refused_soon_waits_alone() {
        let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
        let inbox = replica(&sandbox, &provider, Rate::per_second(5)).await;
        let running = inbox.register(charge::handler()).start().await;
        sandbox.deliver(order("oversized")).await;
        let refusals = || {
            provider
                .calls()
                .iter()
                .filter(|it| *it == "oversized")
                .count()
        };
        eventually("it is refused again", || async { refusals() >= 2 }).await;
        sandbox.until_count(1, WAITING).await;
        let holds = "inbox_limits WHERE held_until > written_at";
        assert_eq!(sandbox.count(holds).await, 0);
        ids(5).for_each(|id| sandbox.publish(order(&id)));
        sandbox.until_count(5, "ledger").await;
        running.stop().await;
        sandbox.assert_stored_exactly(ids(5)).await;
        assert_eq!(
            (
                sandbox.attempts("oversized").await,
                sandbox.count(holds).await
            ),
            (0, 0)
        );
    }
);
