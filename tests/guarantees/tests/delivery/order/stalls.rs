//! A key's failure delays only that key, and the key catches up as quickly as it would have run.

use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, eventually, on_each_database, on_each_database_tiered};
use inbox_runtime::__internal::Handler;
use inbox_runtime::Envelope;
use inbox_runtime::admin::Filter;
use inbox_runtime::config::CircuitBreaker;

use super::{HOUR, Handlers, Run, Shop, ids};

/// Parks `a-0` with these messages behind it, and then lets them run.
async fn catch_up<Db: Handlers>(
    shop: &Shop<Db>,
    behind: &[String],
    batched: impl Handler<Db = Db>,
) {
    shop.plan.set("a-0", [Run::RetryAfter(HOUR)]);
    let running = shop.inbox().register(batched).start().await;
    shop.publish(["a-0"]);
    shop.sandbox.until_acked().await;
    shop.publish(behind);
    shop.sandbox.until_acked().await;
    shop.plan.batches.lock().unwrap().clear();
    shop.retry_now().await;
    shop.until_finished().await;
    running.stop().await;
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_batch_handler_catches_up_in_batches() {
        let shop = Shop::<Db>::new().await;
        catch_up(&shop, &ids("a", 1..=80), Db::batched()).await;
        assert_eq!(shop.booked("a").await, ids("a", 0..=80));
        let batches = shop.plan.batches.lock().unwrap().clone();
        assert!(batches.len() <= 14, "{batches:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_follower_that_fails_keeps_its_place() {
        let shop = Shop::<Db>::new().await;
        shop.plan.set("a-3", [Run::Fail; 6]);
        // A fifth would be its last attempt, if it happens to run alone each time.
        shop.plan.set("a-12", [Run::Panic; 4]);
        shop.plan.set("a-14", [Run::Reject; 10]);
        catch_up(&shop, &ids("a", 1..20), Db::batched()).await;
        assert_eq!(
            shop.booked("a").await,
            ids("a", (0..20).filter(|it| *it != 14))
        );
        assert_eq!(shop.sandbox.dead_letters().await, ["rejected"]);
    }
);

/// Thirty messages of a key cannot be decoded, and twelve good ones follow.
async fn behind_bad_messages<Db: Handlers>(
    handler: impl Handler<Db = Db>,
) -> (Shop<Db>, inbox_guarantees::Running) {
    let shop = Shop::<Db>::new().await;
    for id in ids("bad", 0..30) {
        let message = Envelope::new(r#"{"account":"a"}"#).message_type("OrderPlaced");
        shop.sandbox.publish(message.id(id).key("a"));
    }
    shop.publish(ids("a", 0..12));
    let breaker = CircuitBreaker::default().probe_interval(Duration::from_millis(20));
    let inbox = shop.inbox().circuit_breaker(breaker).register(handler);
    let running = inbox.start().await;
    (shop, running)
}

mod tiered {
    use super::*;

    on_each_database_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn an_open_breaker_works_through_the_bad_messages_of_a_key() {
            let (shop, running) = behind_bad_messages(Db::by_source()).await;
            shop.until_finished().await;
            assert_eq!(shop.booked("a").await, ids("a", 0..12));
            assert_eq!(shop.sandbox.dead_letters().await, ["undecodable"; 30]);
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_probe_that_would_block_its_key_costs_no_attempt_and_its_key_is_listed() {
            let shop = Shop::<Db>::new().await;
            let bad = |key: &str| Envelope::new(format!(r#"{{"account":"{key}"}}"#)).id(key);
            let breaker = CircuitBreaker::default().probe_interval(Duration::from_millis(20));
            let inbox = shop.inbox().circuit_breaker(breaker);
            let running = inbox.register(Db::by_payload()).start().await;
            for key in ids("bad", 0..10) {
                shop.sandbox.deliver(bad(&key)).await;
            }
            shop.sandbox.publish(bad("a"));
            shop.publish(["a-1"]);
            let (messages, of_key) = (
                shop.sandbox.admin().await.messages(),
                Filter::new().ordering_key("a"),
            );
            eventually("the key is listed", || async {
                let blocked = messages.blocked(&of_key).await.unwrap().entries;
                blocked
                    .iter()
                    .any(|it| it.blocked_messages == 1 && it.failure.is_some())
            })
            .await;
            assert_eq!(shop.sandbox.attempts("a").await, 0);
            assert_eq!(shop.sandbox.count("inbox_dead_letters").await, 10);
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn the_followers_of_a_head_that_a_dead_process_has_leased_leave_the_prefetch() {
            let shop = Shop::<Db>::new().await;
            shop.plan.set("a-0", [Run::RetryAfter(HOUR)]);
            let inbox = shop.inbox().prefetch(8).register(Db::by_source());
            let running = inbox.start().await;
            shop.publish(["a-0"]);
            shop.sandbox.until_acked().await;
            // The lease ends with the hour.
            let lease = "UPDATE inbox_messages SET status = 'processing', is_retry = 0, claimed_at = stored_at, \
                claimed_by = 'dead', claim_token = 'dead'";
            shop.sandbox.run(lease).await;
            shop.publish(ids("a", 1..12));
            shop.publish(["b-0"]);
            shop.sandbox.until_acked().await;
            assert_eq!(shop.sandbox.ledger().await, ["b-0"]);

            let expire =
                "UPDATE inbox_messages SET next_attempt_at = stored_at WHERE status = 'processing'";
            shop.sandbox.run(expire).await;
            shop.until_finished().await;
            assert_eq!(shop.booked("a").await, ids("a", 0..12));
            running.stop().await;
        }
    );
}
