//! The order that a source can keep, and what happens if a message must return to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, OrderPlaced, bill, eventually};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::{Capabilities, Disposition};
use inbox_runtime::brokers::memory::MemorySource;
use inbox_runtime::{HandlerError, MessageId, SourceConfig, Tx, inbox_handler};
use sqlx::{Postgres, Sqlite};

use super::{HOUR, Handlers, Run, SOON, Shop, ids};

fn queue<Db: Handlers>(shop: &Shop<Db>, capabilities: Capabilities) -> MemorySource {
    shop.sandbox
        .broker
        .queue("orders")
        .with_capabilities(capabilities)
}

fn reordering() -> Capabilities {
    Capabilities::new()
        .reorders(true)
        .order_remedy("set `fifo`")
}

async fn problems(
    shop: &Shop<Sqlite>,
    handler: impl Handler<Db = Sqlite>,
    capabilities: Capabilities,
    is_unordered: bool,
) -> Vec<String> {
    let source = SourceConfig::new(queue(shop, capabilities));
    let source = if is_unordered {
        source.unordered()
    } else {
        source
    };
    let inbox = shop
        .configure(shop.sandbox.builder())
        .source("orders", source);
    let built = inbox.register(handler).build().await;
    built
        .err()
        .map_or_else(Vec::new, |error| error.problems().to_vec())
}

#[tokio::test]
async fn only_an_order_that_the_source_is_known_not_to_keep_is_refused() {
    let shop = Shop::<Sqlite>::new().await;
    let by_key = || reordering().orders_by_key(true);
    for refused in [
        problems(&shop, Sqlite::by_payload(), reordering(), false).await,
        problems(&shop, Sqlite::stored(), reordering(), false).await,
        problems(&shop, Sqlite::by_source(), by_key(), false).await,
    ] {
        assert_eq!(refused.len(), 1, "{refused:?}");
        for part in [
            "source `orders`",
            "set `fifo`",
            "`SourceConfig::unordered()`",
        ] {
            assert!(refused[0].contains(part), "{part}: {refused:?}");
        }
    }
    for accepted in [
        problems(&shop, Sqlite::by_source(), reordering(), false).await,
        problems(&shop, Sqlite::by_payload(), Capabilities::new(), false).await,
        problems(&shop, Sqlite::by_payload(), reordering(), true).await,
        problems(&shop, Sqlite::by_source(), by_key(), true).await,
        problems(&shop, Sqlite::stored(), reordering(), true).await,
    ] {
        assert_eq!(accepted, [""; 0]);
    }
}

async fn booked_from_an_unordered_source(handler: impl Handler<Db = Postgres>) -> Vec<String> {
    let shop = Shop::<Postgres>::new().await;
    shop.plan.set("a-0", [Run::RetryAfter(HOUR)]);
    let source = SourceConfig::new(queue(&shop, reordering())).unordered();
    let inbox = shop
        .configure(shop.sandbox.builder())
        .source("orders", source);
    let running = inbox.register(handler).start().await;
    shop.publish(ids("a", 0..3));
    shop.sandbox.until_acked().await;
    shop.retry_now().await;
    shop.until_finished().await;
    running.stop().await;
    shop.booked("a").await
}

#[tokio::test(flavor = "multi_thread")]
async fn on_an_unordered_source_only_a_stored_handler_waits_for_a_retry() {
    assert_eq!(
        booked_from_an_unordered_source(Postgres::by_payload()).await,
        ["a-1", "a-2", "a-0"]
    );
    assert_eq!(
        booked_from_an_unordered_source(Postgres::stored()).await,
        ids("a", 0..3)
    );
}

#[inbox_handler(consumer = "ledger", timeout = "2s")]
async fn hasty(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_outlasts_its_ack_deadline_takes_its_followers_back_to_the_broker() {
    let shop = Shop::<Postgres>::new().await;
    // The inbox's own claim fails, so the message can be neither run nor parked.
    let outage =
        "ALTER TABLE inbox_processed_messages ADD CONSTRAINT outage CHECK (message_id <> 'a-0')";
    shop.sandbox.run(outage).await;
    let capabilities = Capabilities::new()
        .orders_by_key(true)
        .redelivers_in_order(true);
    let source = queue(&shop, capabilities.settle_window(Duration::from_secs(2)));
    let inbox = shop
        .configure(shop.sandbox.builder())
        .source("orders", source);
    let running = inbox.register(hasty::handler()).start().await;
    shop.publish(ids("a", 0..3));
    eventually("the last message is nacked twice", || async {
        let settled = shop.sandbox.broker.settled().into_iter();
        let last = settled.filter(|it| it.message_id.as_deref() == Some("a-2"));
        assert_eq!(shop.booked("a").await, [""; 0]);
        last.filter(|it| it.disposition != Disposition::Ack).count() >= 2
    })
    .await;
    shop.sandbox
        .run("ALTER TABLE inbox_processed_messages DROP CONSTRAINT outage")
        .await;
    shop.until_finished().await;
    assert_eq!(shop.booked("a").await, ids("a", 0..3));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_whose_transform_fails_holds_the_source_of_an_inline_key() {
    let shop = Shop::<Postgres>::new().await;
    let failures = Arc::new(AtomicU32::new(0));
    let source = SourceConfig::new(shop.sandbox.broker.queue("orders")).id("property");
    let source = source.transform(move |envelope| {
        let fails = envelope.id.as_deref() == Some("a-0") && failures.fetch_add(1, SeqCst) < 2;
        async move {
            match fails {
                true => Err(HandlerError::retry_after(SOON, "the registry is down")),
                false => Ok(envelope),
            }
        }
    });
    let inbox = shop
        .configure(shop.sandbox.builder())
        .source("orders", source);
    let running = inbox.register(Postgres::by_source()).start().await;
    shop.publish(ids("a", 0..3));
    shop.until_finished().await;
    assert_eq!(shop.booked("a").await, ids("a", 0..3));
    running.stop().await;
}
