//! Routing messages to consumers, including one delivery to several consumers.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::{Postgres, Sqlite};

/// Which handler got which message, in order.
#[derive(Clone, Default)]
struct Seen(Arc<Mutex<Vec<(&'static str, String)>>>);

impl Seen {
    fn note(&self, handler: &'static str, id: &MessageId) {
        self.0.lock().unwrap().push((handler, id.to_string()));
    }

    fn by(&self, handler: &str) -> Vec<String> {
        let seen = self.0.lock().unwrap();
        seen.iter()
            .filter(|(by, _)| *by == handler)
            .map(|(_, id)| id.clone())
            .collect()
    }
}

/// Whether the healing handler works again.
#[derive(Clone, Default)]
struct Healed(Arc<AtomicBool>);

#[derive(Clone, Default)]
struct Rejections(Arc<AtomicU32>);

fn retry() -> RetryPolicy {
    RetryPolicy::default()
        .first_delay(Duration::from_millis(20))
        .max_delay(Duration::from_millis(40))
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(seen): State<Seen>,
    ) -> Result<(), HandlerError> {
        seen.note("charge", &id);
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "notifications")]
    pub(super) async fn notify(
        _order: OrderPlaced,
        _tx: &mut Tx<Db>,
        id: MessageId,
        State(seen): State<Seen>,
    ) -> Result<(), HandlerError> {
        seen.note("notify", &id);
        Ok(())
    }

    #[inbox_handler(consumer = "strict")]
    pub(super) async fn reject(
        _order: OrderPlaced,
        _tx: &mut Tx<Db>,
        State(rejections): State<Rejections>,
    ) -> Result<(), HandlerError> {
        rejections.0.fetch_add(1, Ordering::SeqCst);
        Err(HandlerError::reject("never"))
    }

    #[inbox_handler(consumer = "healing", max_attempts = 1000)]
    pub(super) async fn heal(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(healed): State<Healed>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        if healed.0.load(Ordering::SeqCst) {
            Ok(())
        } else {
            Err("not yet".into())
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn consumers_of_one_message_are_independent() {
        let sandbox = Db::fresh(10).await;
        let seen = Seen::default();
        let build = |queue: &str| {
            sandbox
                .builder()
                .source("orders", sandbox.broker.queue(queue))
                .state(seen.clone())
        };
        // Two applications on one set of tables, each with a queue of its own.
        let billing = build("billing")
            .serve(charge::handler())
            .build()
            .await
            .unwrap();
        let notifications = build("notifications")
            .serve(notify::handler())
            .build()
            .await
            .unwrap();
        for queue in ["billing", "notifications", "billing", "notifications"] {
            sandbox.broker.publish(queue, order("m-1"));
        }
        let running = [Running::start(billing), Running::start(notifications)];
        sandbox.until_acked().await;
        for inbox in running {
            inbox.stop().await;
        }
        assert_eq!(seen.by("charge"), ["m-1"]);
        assert_eq!(seen.by("notify"), ["m-1"]);
        assert_eq!(sandbox.claims("m-1").await, 2);
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
        assert_eq!(sandbox.broker.settled().len(), 4);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_redelivery_finds_the_dead_letter_and_does_not_run_its_handler_again() {
        let sandbox = Db::fresh(10).await;
        let (healed, rejections) = (Healed::default(), Rejections::default());
        let inbox = sandbox
            .inbox()
            .serve(reject::handler())
            .serve(heal::handler())
            .state(healed.clone())
            .state(rejections.clone())
            .retry(retry())
            .build()
            .await
            .unwrap();
        sandbox.publish(order("m-1"));
        let running = Running::start(inbox);
        for _ in 0..3 {
            let failures = sandbox.attempts("m-1").await;
            eventually("another failure", || async {
                sandbox.attempts("m-1").await > failures
            })
            .await;
            // Revokes the delivery, so the broker sends a new one.
            sandbox.broker.disconnect("orders");
        }
        healed.0.store(true, Ordering::SeqCst);
        sandbox.until_acked().await;
        // One more redelivery, after all consumers have finished.
        sandbox.broker.publish_redelivered("orders", order("m-1"));
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(rejections.0.load(Ordering::SeqCst), 1);
        assert_eq!(sandbox.dead_letters().await, ["rejected"]);
        assert_eq!(
            sandbox
                .texts("SELECT consumer_name FROM inbox_processed_messages")
                .await,
            ["healing"],
            "the dead letter has no claim"
        );
        sandbox.assert_stored_once("m-1").await;
    }

    #[inbox_handler(consumer = "changes", on = "OrderChanged")]
    async fn change(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    /// The next messages must not be claimed between two consumers, or the second consumer would need another
    /// connection.
    #[tokio::test(flavor = "multi_thread")]
    async fn one_connection_is_still_enough_after_a_pipeline_panic() {
        let sandbox = Db::fresh(2).await;
        let panics = AtomicBool::new(true);
        let running = sandbox
            .inbox()
            .register(notify::handler())
            .register(change::handler())
            .state(Seen::default())
            .concurrency(1)
            .on_fail_point(move |point, id| {
                let it_is = point == FailPoint::AfterHandler && id == "m-2";
                assert!(!it_is || !panics.swap(false, Ordering::SeqCst), "told to");
            })
            .start()
            .await;
        let another_user = sandbox.pool.acquire().await.unwrap();
        for number in 0..4 {
            sandbox.publish(order(&format!("m-{number}")));
        }
        sandbox.until_acked().await;
        for number in 4..40 {
            let for_two = order(&format!("m-{number}")).message_type("OrderChanged");
            sandbox.publish(for_two);
        }
        for number in 40..80 {
            sandbox.publish(order(&format!("m-{number}")));
        }
        sandbox.until_acked().await;
        drop(another_user);
        assert_eq!(sandbox.claims_total().await, 80 + 36);
        running.stop().await;
    }
);

#[inbox_handler(consumer = "billing", on = "OrderPlaced", from = "eu")]
async fn charge_eu(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
    id: MessageId,
    State(seen): State<Seen>,
) -> Result<(), HandlerError> {
    seen.note("charge_eu", &id);
    Ok(())
}

#[inbox_handler(consumer = "billing", on = ["OrderPlaced", "OrderChanged"], from = ["us", "asia"])]
async fn charge_others(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
    id: MessageId,
    State(seen): State<Seen>,
) -> Result<(), HandlerError> {
    seen.note("charge_others", &id);
    Ok(())
}

/// Accepts any JSON payload.
#[inbox_handler(consumer = "archive")]
async fn archive(
    _any: serde_json::Value,
    _tx: &mut Tx<Postgres>,
    id: MessageId,
    State(seen): State<Seen>,
) -> Result<(), HandlerError> {
    seen.note("archive", &id);
    Ok(())
}

#[inbox_handler(consumer = "by_payload", id = "payload:/id")]
async fn by_payload(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
    id: MessageId,
    State(seen): State<Seen>,
) -> Result<(), HandlerError> {
    seen.note("by_payload", &id);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_delivery_reaches_each_of_its_consumers_once_and_is_acked_once() {
    let sandbox = Postgres::fresh(10).await;
    let seen = Seen::default();
    let inbox = sandbox
        .inbox()
        .serve(postgres::charge::handler())
        .serve(postgres::notify::handler())
        .state(seen.clone())
        .build()
        .await
        .unwrap();
    sandbox.broker.publish_repeated("orders", order("m-1"), 3);
    let running = Running::start(inbox);
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(seen.by("charge"), ["m-1"]);
    assert_eq!(seen.by("notify"), ["m-1"]);
    assert_eq!(sandbox.claims("m-1").await, 2);
    assert_eq!(sandbox.broker.settled().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn on_and_from_decide_which_handler_gets_a_message() {
    let sandbox = Postgres::fresh(10).await;
    let seen = Seen::default();
    let running = sandbox
        .builder()
        .source("eu", sandbox.broker.queue("eu"))
        .source("us", sandbox.broker.queue("us"))
        .source("asia", sandbox.broker.queue("asia"))
        .shared_id_space(["eu", "us", "asia"])
        .serve(charge_eu::handler())
        .serve(charge_others::handler())
        .serve(archive::handler())
        .state(seen.clone())
        .start()
        .await;
    let of_type = |id: &str, name: &str| order(id).message_type(name);
    sandbox
        .broker
        .publish("eu", of_type("eu-placed", "OrderPlaced"));
    sandbox
        .broker
        .publish("eu", of_type("eu-changed", "OrderChanged"));
    sandbox
        .broker
        .publish("us", of_type("us-placed", "OrderPlaced"));
    sandbox
        .broker
        .publish("asia", of_type("asia-changed", "OrderChanged"));
    sandbox
        .broker
        .publish("asia", of_type("asia-case", "orderchanged"));
    // Without a type property, the CloudEvents attribute is used.
    let mut event = order("us-event").header("ce-type", "OrderChanged");
    event.message_type = None;
    sandbox.broker.publish("us", event);
    sandbox.until_acked().await;
    running.stop().await;
    let sorted = |mut ids: Vec<String>| {
        ids.sort();
        ids
    };
    assert_eq!(seen.by("charge_eu"), ["eu-placed"]);
    assert_eq!(
        sorted(seen.by("charge_others")),
        ["asia-changed", "us-event", "us-placed"]
    );
    assert_eq!(seen.by("archive").len(), 6);
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn ignored_types_are_acked_and_leave_no_rows() {
    let sandbox = Postgres::fresh(10).await;
    let seen = Seen::default();
    let inbox = sandbox
        .builder()
        .source("eu", sandbox.broker.queue("eu"))
        .serve(charge_eu::handler())
        .ignore(["OrderViewed"])
        .state(seen.clone())
        .build()
        .await
        .unwrap();
    for number in 0..1000 {
        sandbox.broker.publish(
            "eu",
            order(&format!("v-{number}")).message_type("OrderViewed"),
        );
    }
    sandbox.broker.publish("eu", order("m-1"));
    let running = Running::start(inbox);
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(seen.by("charge_eu"), ["m-1"]);
    assert_eq!(sandbox.claims_total().await, 1);
    assert!(sandbox.dead_letters().await.is_empty());
    let settled = sandbox.broker.settled();
    assert_eq!(settled.len(), 1001);
    assert!(settled.iter().all(|s| s.disposition == Disposition::Ack));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_consumer_is_retried_without_a_nack_when_the_other_has_dead_lettered() {
    let sandbox = Postgres::fresh(10).await;
    let (healed, rejections) = (Healed::default(), Rejections::default());
    let inbox = sandbox
        .inbox()
        .serve(postgres::reject::handler())
        .serve(postgres::heal::handler())
        .state(healed.clone())
        .state(rejections.clone())
        .retry(retry())
        .build()
        .await
        .unwrap();
    sandbox.publish(order("m-1"));
    let running = Running::start(inbox);
    eventually("three failures", || async {
        sandbox.attempts("m-1").await >= 3
    })
    .await;
    assert!(
        sandbox.broker.settled().is_empty(),
        "{:?}",
        sandbox.broker.settled()
    );
    healed.0.store(true, Ordering::SeqCst);
    sandbox.until_acked().await;
    running.stop().await;
    let settled = sandbox.broker.settled();
    assert_eq!(settled.len(), 1, "{settled:?}");
    assert_eq!(settled[0].disposition, Disposition::Ack);
    assert_eq!(rejections.0.load(Ordering::SeqCst), 1);
    assert_eq!(sandbox.dead_letters().await, ["rejected"]);
    sandbox.assert_stored_once("m-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_without_an_id_is_dead_lettered_only_for_the_consumer_that_needs_one() {
    let sandbox = Postgres::fresh(10).await;
    let seen = Seen::default();
    let inbox = sandbox
        .inbox()
        .serve(postgres::notify::handler())
        .serve(by_payload::handler())
        .state(seen.clone())
        .build()
        .await
        .unwrap();
    sandbox.publish(Envelope::new(
        r#"{"account":"acc-1","amount":100,"id":"o-1"}"#,
    ));
    let running = Running::start(inbox);
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(seen.by("by_payload"), ["o-1"]);
    assert!(seen.by("notify").is_empty());
    assert_eq!(sandbox.dead_letters().await, ["invalid_id"]);
    assert_eq!(
        sandbox
            .texts("SELECT consumer_name FROM inbox_dead_letters")
            .await,
        ["notifications"]
    );
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn placed(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "locks", on = "UserLocked")]
async fn locked(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "locks", on = "UserUnlocked")]
async fn unlocked(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_of_rare_and_similar_types_starts_and_keeps_no_other_payloads() {
    let sandbox = Sqlite::fresh(4).await;
    let builder = sandbox
        .builder()
        .source("eu", sandbox.broker.queue("eu"))
        .register(placed::handler())
        .register(locked::handler())
        .register(unlocked::handler());
    let running = builder.start().await;
    for number in 0..20 {
        sandbox.broker.publish("eu", order(&format!("m-{number}")));
    }
    sandbox.until_acked().await;
    running.stop().await;

    assert_eq!(sandbox.claims_total().await, 20);
    let stored = "SELECT count(*) FROM inbox_messages";
    assert_eq!(sandbox.number(stored).await, 0);
    assert!(sandbox.dead_letters().await.is_empty());
}
