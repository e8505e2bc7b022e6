//! A mistake in a deploy pauses the inbox, and the broker keeps the messages.

use std::time::Duration;

use inbox_guarantees::{
    EventLog, OrderPlaced, Running, Sandbox, TestDatabase, all_acked, bill, eventually, order,
};
use inbox_runtime::adapter::{Capabilities, Disposition};
use inbox_runtime::admin::Admin;
use inbox_runtime::brokers::MemoryBroker;
use inbox_runtime::handler::Handler;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Monitor, Tables, Tx, inbox_handler,
};
use sqlx::Sqlite;

const ALL: usize = 40;
const PREFETCH: usize = 16;
/// The default.
const PAUSE_AFTER: usize = 10;

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing", on = "OrderPlacde")]
async fn typo(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "billing")]
async fn other_shape(_: Vec<i64>, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "billing", id = "payload:/renamed")]
async fn other_id(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "billing")]
async fn rejects(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Err(HandlerError::reject("unknown currency"))
}

struct Shop {
    sandbox: Sandbox<Sqlite>,
    broker: MemoryBroker,
    capabilities: Capabilities,
}

impl Shop {
    async fn with_orders(orders: usize) -> Self {
        let broker = MemoryBroker::new();
        (0..orders).for_each(|n| broker.publish("orders", order(&format!("m-{n}"))));
        Self {
            sandbox: Sqlite::fresh(4).await,
            broker,
            capabilities: Capabilities::new(),
        }
    }

    fn builder(&self, handler: impl Handler<Db = Sqlite>) -> InboxBuilder<Sqlite> {
        let queue = self.broker.queue("orders");
        Inbox::builder(self.sandbox.pool.clone())
            .source("orders", queue.behave_as(self.capabilities.clone()))
            .register(handler)
            .prefetch(PREFETCH)
    }

    async fn deploy(&self, handler: impl Handler<Db = Sqlite>) -> (Monitor, Running) {
        let inbox = self.builder(handler).build().await.unwrap();
        (inbox.monitor(), Running::start(inbox))
    }
}

fn times_paused(log: &EventLog) -> usize {
    log.text().matches(r#"outcome="paused""#).count()
}

/// Waits until each message in hand was refused, and one of them twice.
async fn until_paused(log: &EventLog) {
    eventually("the pause", || async { times_paused(log) > PREFETCH }).await;
    let is_it = |line: &str| line.contains("ERROR") && line.contains("paused:");
    assert!(log.text().lines().any(is_it));
}

async fn pauses(mistake: impl Handler<Db = Sqlite>, reason: &str, paused: &str) {
    let (log, _guard) = EventLog::of_thread();
    let shop = Shop::with_orders(ALL).await;
    let (monitor, running) = shop.deploy(mistake).await;
    until_paused(&log).await;
    let health = monitor.health();
    assert!(health.needs_attention() && health.is_ready(), "{health:?}");
    assert_eq!(
        [health.paused_sources, health.paused_consumers].concat(),
        [paused]
    );
    assert_eq!(
        shop.broker.settled().len(),
        PAUSE_AFTER,
        "the rest is neither acked nor handed back"
    );
    running.stop().await;

    let (_, running) = shop.deploy(charge::handler()).await;
    all_acked(&shop.broker).await;
    running.stop().await;
    assert_eq!(shop.sandbox.dead_letters().await, [reason; PAUSE_AFTER]);
    shop.sandbox
        .assert_stored_exactly((PAUSE_AFTER..ALL).map(|n| format!("m-{n}")))
        .await;
}

#[tokio::test]
async fn nothing_but_refusals_leaves_the_queue_for_the_next_deploy() {
    pauses(typo::handler(), "unknown_type", "orders").await;
    pauses(other_shape::handler(), "undecodable", "billing").await;
    pauses(other_id::handler(), "invalid_id", "billing").await;
    pauses(rejects::handler(), "rejected", "billing").await;
}

#[inbox_handler(consumer = "shipping")]
async fn ship(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

#[tokio::test]
async fn what_a_wrong_id_has_refused_is_replayed_for_its_consumer_alone() {
    let shop = Shop::with_orders(2).await;
    let (_, running) = shop.deploy(other_id::handler()).await;
    all_acked(&shop.broker).await;
    let letters = Admin::open(shop.sandbox.pool.clone(), &Tables::default())
        .await
        .unwrap()
        .dead_letters();
    letters.replay(1, "ada").await.unwrap();
    eventually("it is refused again", || async {
        shop.sandbox.dead_letters().await.len() == 3
    })
    .await;
    running.stop().await;

    let corrected = shop.builder(charge::handler()).register(ship::handler());
    let running = Running::start(corrected.build().await.unwrap());
    for number in [1, 2, 3] {
        letters.replay(number, "ada").await.unwrap();
    }
    let waiting = || Sqlite::number(&shop.sandbox.pool, "SELECT count(*) FROM inbox_messages");
    eventually("all are done", || async { waiting().await == 0 }).await;
    running.stop().await;
    shop.sandbox
        .assert_stored_exactly(["m-0", "m-1"].map(String::from))
        .await;
}

#[tokio::test]
async fn a_forgotten_migration_pauses_until_it_is_run() {
    let (log, _guard) = EventLog::of_thread();
    let shop = Shop::with_orders(ALL).await;
    Sqlite::run(&shop.sandbox.pool, "ALTER TABLE ledger RENAME TO old").await;
    let (monitor, running) = shop.deploy(charge::handler()).await;
    until_paused(&log).await;
    assert_eq!(shop.broker.settled().len(), PAUSE_AFTER);
    Sqlite::run(&shop.sandbox.pool, "ALTER TABLE old RENAME TO ledger").await;
    eventually("all are booked", || async {
        shop.sandbox.ledger_total().await == ALL as i64
    })
    .await;
    assert_eq!(monitor.health().paused_consumers, [""; 0]);
    assert_eq!(monitor.total().failures, 0);
    running.stop().await;
}

#[tokio::test]
async fn bad_messages_among_good_ones_are_dead_letters_also_after_a_burst() {
    let shop = Shop::with_orders(0).await;
    let (monitor, running) = shop.deploy(charge::handler()).await;
    for (round, bad) in [4, 4, 4, 24].into_iter().enumerate() {
        for n in 0..bad {
            let envelope = Envelope::new("{").id(format!("bad-{round}-{n}"));
            shop.broker
                .publish("orders", envelope.message_type("OrderPlaced"));
        }
        shop.broker.publish("orders", order(&format!("m-{round}")));
        all_acked(&shop.broker).await;
    }
    assert_eq!(shop.sandbox.dead_letters().await, ["undecodable"; 36]);
    assert_eq!(shop.sandbox.ledger_total().await, 4);
    let health = monitor.health();
    assert!(health.paused_consumers.is_empty() && health.needs_attention());
    running.stop().await;
}

#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn charge_once(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

#[tokio::test]
async fn a_pause_whose_messages_are_all_parked_ends_without_a_new_message() {
    let shop = Shop::with_orders(ALL).await;
    let refuse =
        "CREATE TRIGGER refuse BEFORE INSERT ON ledger BEGIN SELECT RAISE(ABORT, 'no'); END";
    Sqlite::run(&shop.sandbox.pool, refuse).await;
    let (_, running) = shop.deploy(charge_once::handler()).await;
    all_acked(&shop.broker).await;
    Sqlite::run(&shop.sandbox.pool, "DROP TRIGGER refuse").await;
    eventually("the rest is booked", || async {
        shop.sandbox.ledger_total().await == (ALL - PAUSE_AFTER) as i64
    })
    .await;
    running.stop().await;
}

#[inbox_handler(consumer = "billing", on = "OrderPlacde", timeout = "100ms")]
async fn quick_typo(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_long_pause_does_not_use_up_the_deliveries_that_a_broker_allows() {
    let mut shop = Shop::with_orders(PAUSE_AFTER + 1).await;
    shop.capabilities = Capabilities::new().settle_window(Duration::from_secs(2));
    shop.broker.limit_deliveries("orders", 8);
    let (_, running) = shop.deploy(quick_typo::handler()).await;
    all_acked(&shop.broker).await;
    running.stop().await;
    assert!(
        shop.broker
            .settled()
            .iter()
            .any(|settled| settled.disposition != Disposition::Ack)
    );
    assert_eq!(shop.sandbox.dead_letters().await.len(), PAUSE_AFTER + 1);
}

#[tokio::test]
async fn reconnects_do_not_wear_a_pause_away() {
    let (log, _guard) = EventLog::of_thread();
    let mut shop = Shop::with_orders(PAUSE_AFTER + 1).await;
    shop.capabilities = Capabilities::new().settle_window(Duration::from_mins(30));
    let (_, running) = shop.deploy(typo::handler()).await;
    for _ in 0..8 {
        let before = times_paused(&log);
        eventually("it is kept", || async { times_paused(&log) > before }).await;
        shop.broker.disconnect("orders");
    }
    running.stop().await;
    assert_eq!(shop.sandbox.dead_letters().await.len(), PAUSE_AFTER);
}
