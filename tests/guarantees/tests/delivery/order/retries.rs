//! What each kind of failure means for the later messages of its key.

use inbox_guarantees::{BuilderExt as _, on_each_database_tiered};
use inbox_runtime::__internal::Handler;
use inbox_runtime::testing::{TestInbox, TestOutcome};
use sqlx::Sqlite;

use super::{HOUR, Handlers, Run, SOON, Shop, ids, keyed};

async fn every_retry_keeps_the_order<Db: Handlers>(handler: impl Handler<Db = Db>) {
    let shop = Shop::<Db>::new().await;
    let mut runs = vec![
        Run::Fail,
        Run::Panic,
        Run::RetryAfter(SOON),
        Run::Postpone(SOON),
    ];
    runs.extend(Db::FAULTS.iter().copied().map(Run::Sql));
    for (key, run) in runs.iter().enumerate() {
        // In a group, the first failures only split it.
        shop.plan.set(&format!("{key}-1"), [*run; 4]);
        shop.publish(ids(&key.to_string(), 0..4));
    }
    let running = shop.inbox().register(handler).start().await;
    shop.until_finished().await;
    for (key, run) in runs.iter().enumerate() {
        let key = key.to_string();
        assert_eq!(shop.booked(&key).await, ids(&key, 0..4), "{run:?}");
    }
    running.stop().await;
}

/// `a-0` needs `a-1`. Neither its wait nor its dead letter may hold up the key.
async fn an_early_message_lets_others_pass<Db: Handlers>(handler: impl Handler<Db = Db>) {
    let shop = Shop::<Db>::new().await;
    shop.plan.set("a-0", [Run::TooEarly(HOUR)]);
    // This one is parked with its key before it turns out to be early.
    shop.plan.set(
        "b-0",
        [Run::Postpone(SOON * 10), Run::TooEarly(HOUR), Run::Reject],
    );
    shop.publish(["a-0", "a-1", "a-2", "b-0", "b-1", "b-2"]);
    let running = shop.inbox().register(handler).start().await;
    shop.sandbox.until_count(4, "ledger").await;
    shop.publish(["a-3"]);
    shop.sandbox.until_count(5, "ledger").await;
    assert_eq!(shop.sandbox.attempts("a-0").await, 1);

    let delayed = "inbox_messages WHERE status = 'pending'";
    shop.sandbox.until_count(2, delayed).await;
    shop.retry_now().await;
    shop.until_finished().await;
    shop.publish(["b-3"]);
    shop.until_finished().await;
    assert_eq!(shop.booked("a").await, ["a-1", "a-2", "a-3", "a-0"]);
    assert_eq!(shop.booked("b").await, ["b-1", "b-2", "b-3"]);
    running.stop().await;
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn the_key_of_a_source_keeps_its_order_through_every_retry() {
        every_retry_keeps_the_order(Db::by_source()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn later_messages_pass_an_inline_one_that_came_too_early() {
        an_early_message_lets_others_pass(Db::by_payload()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn later_messages_pass_a_stored_one_that_came_too_early() {
        an_early_message_lets_others_pass(Db::stored()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn order_by_keeps_its_order_through_every_retry() {
        every_retry_keeps_the_order(Db::by_payload()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shared_transaction_that_is_rolled_back_keeps_the_order() {
        every_retry_keeps_the_order(Db::shared()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_batch_that_is_split_keeps_the_order() {
        every_retry_keeps_the_order(Db::batched()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_with_steps_keeps_the_order() {
        every_retry_keeps_the_order(Db::with_steps()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_inline_and_stored_handlers_of_a_consumer_keep_one_order() {
        let shop = Shop::<Db>::new().await;
        shop.plan.set("a-0", [Run::RetryAfter(SOON * 10)]);
        shop.plan.set("a-1", [Run::RetryAfter(SOON * 10)]);
        let refund = keyed("a-1").message_type("Refunded");
        for message in [keyed("a-0"), refund, keyed("a-2")] {
            shop.sandbox.publish(message);
        }
        let inbox = shop.inbox().register(Db::by_source());
        let running = inbox.register(Db::stored_refunds()).start().await;
        shop.until_finished().await;
        assert_eq!(shop.booked("a").await, ids("a", 0..3));
        running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn the_test_kit_keeps_the_order_of_a_key() {
    let shop = Shop::<Sqlite>::new().await;
    shop.plan.set("a-0", [Run::RetryAfter(HOUR)]);
    let inbox = TestInbox::start(&shop.sandbox.pool, |inbox| {
        inbox
            .state(shop.plan.clone())
            .register(Sqlite::by_payload())
    })
    .await;
    assert!(matches!(
        inbox.deliver(keyed("a-0")).await,
        TestOutcome::Failed(_)
    ));
    assert_eq!(inbox.deliver(keyed("a-1")).await, TestOutcome::Waiting);
    assert_eq!(inbox.deliver(keyed("b-0")).await, TestOutcome::Processed);
    inbox.advance(HOUR * 2).await;
    assert_eq!(shop.booked("a").await, ["a-0", "a-1"]);
}
