//! Each key of a limit has its own permits and its own holds.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::config::Rate;
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};

use super::{HOURLY, Provider, WAITING, replica};

/// Returns the shop of a message, which follows the `@` in its id.
fn shop(id: &MessageId) -> &str {
    id.as_str().rsplit('@').next().unwrap()
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(provider): State<Provider>,
    ) -> Result<(), HandlerError> {
        let limited = steps.limited("provider").key(shop(&id));
        limited
            .run("charge", |_| provider.call(id.as_str()))
            .await?;
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backlog_or_a_hold_of_one_key_delays_no_other_and_idle_keys_are_deleted() {
        let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
        let start = async |rate| {
            let inbox = replica(&sandbox, &provider, rate)
                .await
                .register(charge::handler());
            inbox
                .report_interval(Duration::from_millis(100))
                .start()
                .await
        };
        let (running, admin) = (start(HOURLY).await, sandbox.admin().await);
        let odd = r"it's a \ shöp";
        for id in [
            "1@a",
            "2@a",
            "3@a",
            &format!("busy@{odd}"),
            &format!("1@{odd}"),
            "1@A",
            "1@a ",
        ] {
            sandbox.deliver(order(id)).await;
        }
        assert_eq!(sandbox.ledger().await, ["1@a", "1@A", "1@a "]);
        running.stop().await;

        let running = start(Rate::per_second(100)).await;
        sandbox.until_count(5, "ledger").await;
        assert_eq!(sandbox.count(WAITING).await, 2);
        eventually("the hold has its key", || async {
            matches!(&*Box::pin(admin.status()).await.unwrap().holds, [it] if it.key.as_deref() == Some(odd))
        })
        .await;
        assert!(admin.end_hold("provider", None).await.is_err());
        admin.end_hold("provider", Some(odd)).await.unwrap();
        sandbox.until_count(7, "ledger").await;
        sandbox
            .until_count(0, "inbox_limits WHERE turn_after IS NOT NULL")
            .await;
        running.stop().await;

        sandbox
            .run("UPDATE inbox_limits SET expires_at = expires_at - 7200000000")
            .await;
        let running = start(HOURLY).await;
        sandbox.until_count(0, "inbox_limits").await;
        running.stop().await;
        assert_eq!(
            (
                sandbox.count("inbox_limit_waits").await,
                provider.calls().len()
            ),
            (0, 8)
        );
    }

    mod slow {
        use super::*;

        /// The default needs several transactions for its turns. `INBOX_TEST_LIMIT_KEYS=10000` takes minutes.
        #[tokio::test(flavor = "multi_thread")]
        async fn many_keys_each_get_their_permits() {
            let keys: i64 =
                std::env::var("INBOX_TEST_LIMIT_KEYS").map_or(260, |it| it.parse().unwrap());
            let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
            let start = async |rate| {
                replica(&sandbox, &provider, rate)
                    .await
                    .register(charge::handler())
                    .start()
                    .await
            };
            let running = start(HOURLY).await;
            // In parts, because each wait has a time limit.
            for part in 0..20 {
                for key in part * keys / 20..(part + 1) * keys / 20 {
                    (1..=2).for_each(|n| sandbox.publish(order(&format!("{n}@{key}"))));
                }
                sandbox.until_acked().await;
            }
            running.stop().await;
            assert_eq!(
                (sandbox.count("ledger").await, sandbox.count(WAITING).await),
                (keys, keys)
            );
            let running = start(Rate::per_second(1)).await;
            for part in 1..=20 {
                let booked = || async { sandbox.count("ledger").await >= keys + part * keys / 20 };
                eventually("the second messages run", booked).await;
            }
            running.stop().await;
            assert_eq!(provider.calls().len() as i64, 2 * keys);
        }
    }
);
