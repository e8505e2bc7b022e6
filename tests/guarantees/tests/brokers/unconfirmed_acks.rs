//! On NATS and Redis, no worker waits for the broker to confirm an ack.

use std::time::Duration;

use inbox_guarantees::proxy::FaultProxy;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, TestDatabase as _, bill, eventually, nats, order, redis,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};
use serde_json::json;
use sqlx::Sqlite;

use super::support::{Runs, recorded};

const IDS: [&str; 4] = ["m-1", "m-2", "m-3", "m-4"];

const FAILED: &str = "an ack was not confirmed";

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
    State(runs): State<Runs>,
) -> Result<(), HandlerError> {
    runs.wait().await;
    bill!(Sqlite, order, id, tx);
    Ok(())
}

/// Runs [`IDS`] on one worker while the proxy holds their acks, and then loses those acks.
async fn hold_and_lose_acks(source: impl Source, proxy: &FaultProxy, left: impl AsyncFn() -> u64) {
    let (log, _guard) = EventLog::of_thread();
    let (sandbox, runs) = (Sqlite::fresh(3).await, Runs::new());
    let (inbox, record) = recorded(sandbox.builder().register(charge::handler()), &runs, source);
    let running = inbox.concurrency(1).prefetch(IDS.len()).start().await;
    eventually("all are prefetched", || async {
        record.deliveries("m-4") > 0
    })
    .await;

    proxy.hold();
    runs.pass(IDS.len());
    sandbox.until_count(4, "ledger").await;
    assert_eq!(left().await, 4);
    // A worker that waited would have continued only after a timeout.
    assert!(!log.text().contains("be redelivered"), "{}", log.text());

    proxy.cut();
    proxy.resume();
    eventually(FAILED, || async { log.text().contains(FAILED) }).await;
    eventually("the copies are acked", || async { left().await == 0 }).await;
    running.stop().await;
    sandbox.assert_stored_exactly(IDS.map(String::from)).await;
}

#[tokio::test]
async fn prefetched_messages_run_while_nats_confirms_no_ack() {
    let ack_wait = nats::nanoseconds(Duration::from_secs(3));
    let stream = nats::TestStream::new(json!({ "ack_wait": ack_wait })).await;
    for id in IDS {
        stream.publish(order(id)).await;
    }
    let proxy = FaultProxy::to(stream.server()).await;
    hold_and_lose_acks(stream.source_through(proxy.address()), &proxy, async || {
        stream.left().await
    })
    .await;
}

#[tokio::test]
async fn prefetched_messages_run_while_redis_confirms_no_ack() {
    let stream = redis::TestStream::new().await;
    stream.publish(&IDS).await;
    let proxy = FaultProxy::to(stream.server()).await;
    hold_and_lose_acks(stream.source_at(proxy.address()), &proxy, async || {
        stream.left().await
    })
    .await;
}
