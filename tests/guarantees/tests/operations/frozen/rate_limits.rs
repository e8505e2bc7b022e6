//! The reports `rate_limit`, and the messages that wait for them.
//!
//! The service behind the limit `provider` refused the call of `busy-1`, and asked for a wait of ten minutes.
//! `behind-1` is parked behind that message, and `other-1` has another key.
//!
//! The limit `quota` allows a call every ten minutes. `called-1` has just made one, so the stored messages `waiting-1`
//! and `waiting-2` wait for their turns.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, on_each_database_tiered, order,
};
use inbox_runtime::config::{Rate, Retention};
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler, migrate};

use super::{load_frozen_rows, sorted_ledger, until_none_is_due};

/// The id of the message of each external call.
type Calls = Arc<Mutex<Vec<String>>>;

const FAST: Rate = Rate::per_second(1000);

async fn call_and_bill<Db: TestDatabase>(
    limit: &str,
    order: &OrderPlaced,
    steps: Steps<Db>,
    id: &str,
    calls: &Calls,
) -> Result<(), HandlerError> {
    let call = |_| async {
        calls.lock().unwrap().push(id.to_owned());
        Ok::<_, HandlerError>(())
    };
    steps.limited(limit).run("call", call).await?;
    Ok(Db::bill(&mut *steps.begin().await, order, id).await?)
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", from = "orders", order_by = "key")]
    async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(calls): State<Calls>,
    ) -> Result<(), HandlerError> {
        call_and_bill("provider", &order, steps, id.as_str(), &calls).await
    }

    #[inbox_handler(consumer = "shipping", from = "parcels", mode = "stored")]
    async fn ship(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(calls): State<Calls>,
    ) -> Result<(), HandlerError> {
        call_and_bill("quota", &order, steps, id.as_str(), &calls).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_limits_still_apply_and_their_messages_run_once_after_an_upgrade() {
        let (sandbox, calls) = (&Db::fresh(10).await, Calls::default());
        load_frozen_rows(sandbox, "rate-limits").await;
        // A limit's times count from this one. The messages are long due, so only the limits can stop their calls.
        let refresh = format!(
            "UPDATE inbox_reports SET written_at = {}",
            Db::in_seconds(0)
        );
        sandbox.run(&refresh).await;
        migrate(&sandbox.pool).await.unwrap();
        let start = |quota| {
            sandbox
                .inbox()
                .source("parcels", sandbox.broker.queue("parcels"))
                .rate_limit("provider", FAST)
                .rate_limit("quota", quota)
                .register(charge::handler())
                .register(ship::handler())
                .state(Arc::clone(&calls))
                .retention(Retention::default().purge(None))
                .fast_polls()
                .start()
        };

        let running = start(Rate::new(1, Duration::from_mins(10))).await;
        sandbox.deliver(order("new-1").key("a")).await;
        until_none_is_due(sandbox).await;
        running.stop().await;
        assert_eq!(*calls.lock().unwrap(), [""; 0]);

        sandbox
            .admin()
            .await
            .end_hold("provider", None)
            .await
            .unwrap();
        // These are duplicates.
        sandbox.publish(order("behind-1").key("a"));
        sandbox.broker.publish("parcels", order("called-1"));
        sandbox.broker.publish("parcels", order("waiting-1"));
        let running = start(FAST).await;
        sandbox.until_acked().await;
        let unfinished = "inbox_messages WHERE status <> 'done'";
        sandbox.until_count(0, unfinished).await;
        running.stop().await;

        let once = [
            "behind-1",
            "busy-1",
            "new-1",
            "other-1",
            "waiting-1",
            "waiting-2",
        ];
        assert_eq!(sorted_ledger(sandbox).await, once);
        let mut calls = calls.lock().unwrap().clone();
        calls.sort();
        assert_eq!(calls, once);
        let (mut ledger, of_key) = (sandbox.ledger().await, ["busy-1", "behind-1", "new-1"]);
        ledger.retain(|id| of_key.contains(&id.as_str()));
        assert_eq!(ledger, of_key);
    }
);
