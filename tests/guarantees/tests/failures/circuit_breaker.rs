//! A bad deploy opens the circuit breaker, and the messages are kept for the next one.

use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, accept_ids, bill, eventually, order,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::{Capabilities, Disposition};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::CircuitBreaker;
use inbox_runtime::monitor::{AlertKind, Monitor};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Sqlite;

/// Enough to open the breaker twice, and then to park more messages than the prefetch.
const ALL: usize = 2 * THRESHOLD + PREFETCH + 1;
const PREFETCH: usize = 4;
const HOUR: Duration = Duration::from_hours(1);
/// The default.
const THRESHOLD: usize = 10;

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

/// The settings that successive deploys of a handler share.
struct Deploys {
    sandbox: Sandbox<Sqlite>,
    capabilities: Capabilities,
    probe_interval: Duration,
}

impl Deploys {
    async fn with_orders(orders: usize) -> Self {
        let sandbox = Sqlite::fresh(4).await;
        (0..orders).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
        Self {
            sandbox,
            capabilities: Capabilities::new(),
            probe_interval: Duration::from_millis(20),
        }
    }

    fn builder(&self, handler: impl Handler<Db = Sqlite>) -> InboxBuilder<Sqlite> {
        self.sandbox
            .inbox_with(self.capabilities.clone())
            .register(handler)
            .prefetch(PREFETCH)
            .circuit_breaker(CircuitBreaker::default().probe_interval(self.probe_interval))
            .fast_polls()
    }

    /// Lets `charge` start, even if the bad deploy had another id rule.
    async fn accept_the_fix(&self) {
        if let Err(refused) = self.builder(charge::handler()).build().await {
            accept_ids(&self.sandbox.admin().await, &refused).await;
        }
    }
}

fn open_breakers(monitor: &Monitor) -> Vec<String> {
    monitor.health().alerts.subjects(AlertKind::BreakerOpen)
}

async fn until_open(monitor: &Monitor) {
    eventually("the breaker opens", || async {
        !open_breakers(monitor).is_empty()
    })
    .await;
}

/// Deploys a bug with a breaker that never probes, then with one that does, and finally deploys the fix.
async fn survives<H: Handler<Db = Sqlite>>(mistake: fn() -> H, reason: &str, name: &str) {
    let mut deploys = Deploys::with_orders(ALL).await;
    let quick = std::mem::replace(&mut deploys.probe_interval, HOUR);
    let running = deploys.builder(mistake()).start().await;
    let monitor = running.monitor();
    until_open(&monitor).await;
    eventually("the prefetch is full", || async {
        deploys.sandbox.broker.queue_state("orders").ready == ALL - THRESHOLD - PREFETCH
    })
    .await;
    let health = monitor.health();
    assert!(health.needs_attention() && health.is_ready(), "{health:?}");
    assert_eq!(open_breakers(&monitor), [name]);
    assert_eq!(
        deploys.sandbox.broker.settled().len(),
        THRESHOLD,
        "the rest is neither acked nor nacked"
    );
    running.stop().await;

    deploys.probe_interval = quick;
    let running = deploys.builder(mistake()).start().await;
    deploys.sandbox.until_acked().await;
    let error = deploys.sandbox.dead_letter_texts().await.remove(0);
    let alerts = running.monitor().health().alerts.text();
    assert!(alerts.contains(&format!("last error: {error}")), "{alerts}");
    running.stop().await;
    let messages = deploys.sandbox.admin().await.messages();
    for probe in messages.waiting(&Filter::new()).await.unwrap() {
        assert_eq!((probe.attempts, probe.failure.as_ref()), (0, Some(&error)));
    }
    assert_eq!(
        deploys.sandbox.count("inbox_messages").await,
        (ALL - 2 * THRESHOLD) as i64
    );

    deploys.accept_the_fix().await;
    let running = deploys.builder(charge::handler()).start().await;
    deploys
        .sandbox
        .until_count((ALL - 2 * THRESHOLD) as i64, "ledger")
        .await;
    running.stop().await;
    assert_eq!(
        deploys.sandbox.dead_letters().await,
        [reason; 2 * THRESHOLD]
    );
}

#[tokio::test]
async fn a_bad_deploy_dead_letters_only_a_few_messages_and_the_fix_processes_the_rest() {
    survives(typo::handler, "unknown_type", "orders").await;
    survives(other_shape::handler, "undecodable", "billing").await;
    survives(other_id::handler, "invalid_id", "billing").await;
}

#[tokio::test]
async fn rejections_never_open_it() {
    let mut deploys = Deploys::with_orders(ALL).await;
    deploys.probe_interval = HOUR;
    let running = deploys.builder(rejects::handler()).start().await;
    let monitor = running.monitor();
    deploys.sandbox.until_acked().await;
    assert_eq!(open_breakers(&monitor), [""; 0]);
    running.stop().await;
    assert_eq!(deploys.sandbox.dead_letters().await, ["rejected"; ALL]);
}

#[tokio::test]
async fn parked_probes_of_a_type_that_is_now_ignored_are_dropped() {
    let deploys = Deploys::with_orders(THRESHOLD + 2).await;
    let running = deploys.builder(typo::handler()).start().await;
    deploys.sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(deploys.sandbox.count("inbox_messages").await, 2);
    let builder = deploys.builder(typo::handler()).ignore(["OrderPlaced"]);
    let running = builder.start().await;
    eventually("they are dropped", || async {
        deploys.sandbox.count("inbox_messages").await == 0
    })
    .await;
    running.stop().await;
    assert_eq!(deploys.sandbox.dead_letters().await.len(), THRESHOLD);
}

#[inbox_handler(consumer = "shipping")]
async fn ship(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

#[tokio::test]
async fn messages_rejected_by_a_wrong_id_rule_are_replayed_only_for_their_consumer() {
    let deploys = Deploys::with_orders(2).await;
    let running = deploys.builder(other_id::handler()).start().await;
    deploys.sandbox.until_acked().await;
    let letters = deploys.sandbox.admin().await.dead_letters();
    letters.replay(1).await.unwrap();
    eventually("it is rejected again", || async {
        deploys.sandbox.dead_letters().await.len() == 3
    })
    .await;
    running.stop().await;

    deploys.accept_the_fix().await;
    let corrected = deploys.builder(charge::handler()).register(ship::handler());
    let running = corrected.start().await;
    letters.force_replay(1).await.unwrap();
    for number in [2, 3] {
        letters.replay(number).await.unwrap();
    }
    let waiting = || deploys.sandbox.count("inbox_messages");
    eventually("all are done", || async { waiting().await == 0 }).await;
    running.stop().await;
    deploys
        .sandbox
        .assert_stored_exactly(["m-0", "m-1"].map(String::from))
        .await;
}

#[tokio::test]
async fn a_forgotten_migration_opens_it_until_it_is_run() {
    let deploys = Deploys::with_orders(ALL).await;
    deploys
        .sandbox
        .run("ALTER TABLE ledger RENAME TO old")
        .await;
    // Messages that wait for a retry must not fill the prefetch before the breaker opens.
    let builder = deploys.builder(charge::handler());
    let running = builder.prefetch(THRESHOLD + 6).start().await;
    let monitor = running.monitor();
    until_open(&monitor).await;
    deploys
        .sandbox
        .run("ALTER TABLE old RENAME TO ledger")
        .await;
    eventually("all are booked", || async {
        deploys.sandbox.ledger_total().await == ALL as i64
    })
    .await;
    assert_eq!(open_breakers(&monitor), [""; 0]);
    assert_eq!(monitor.total().failures, 0);
    running.stop().await;
}

#[tokio::test]
async fn it_gets_past_more_bad_messages_than_the_prefetch_and_dead_letters_them_after_a_success() {
    let deploys = Deploys::with_orders(0).await;
    let running = deploys.builder(charge::handler()).start().await;
    let monitor = running.monitor();
    for (round, bad) in [4, 4, 4, THRESHOLD + 2 * PREFETCH].into_iter().enumerate() {
        for n in 0..bad {
            let envelope = Envelope::new("{").id(format!("bad-{round}-{n}"));
            deploys
                .sandbox
                .publish(envelope.message_type("OrderPlaced"));
        }
        deploys.sandbox.deliver(order(&format!("m-{round}"))).await;
    }
    eventually("nothing is parked", || async {
        deploys.sandbox.count("inbox_messages").await == 0
    })
    .await;
    assert_eq!(
        deploys.sandbox.dead_letters().await,
        ["undecodable"; 12 + THRESHOLD + 2 * PREFETCH]
    );
    assert_eq!(deploys.sandbox.ledger_total().await, 4);
    assert_eq!(open_breakers(&monitor), [""; 0]);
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
async fn probes_spend_no_attempt_and_a_parked_one_can_close_it() {
    let deploys = Deploys::with_orders(ALL).await;
    let refuse =
        "CREATE TRIGGER refuse BEFORE INSERT ON ledger BEGIN SELECT RAISE(ABORT, 'no'); END";
    deploys.sandbox.run(refuse).await;
    let running = deploys.builder(charge_once::handler()).start().await;
    deploys.sandbox.until_acked().await;
    deploys.sandbox.run("DROP TRIGGER refuse").await;
    eventually("the rest is booked", || async {
        deploys.sandbox.ledger_total().await == (ALL - THRESHOLD) as i64
    })
    .await;
    running.stop().await;
}

#[inbox_handler(consumer = "billing", on = "OrderPlacde", timeout = "100ms")]
async fn quick_typo(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn an_open_breaker_does_not_use_up_the_deliveries_that_a_broker_allows() {
    let mut deploys = Deploys::with_orders(THRESHOLD + 1).await;
    deploys.capabilities = Capabilities::new().settle_window(Duration::from_secs(2));
    deploys.probe_interval = HOUR;
    deploys.sandbox.broker.limit_deliveries("orders", 8);
    let running = deploys.builder(quick_typo::handler()).start().await;
    deploys.sandbox.until_acked().await;
    running.stop().await;
    assert!(
        deploys
            .sandbox
            .broker
            .settled()
            .iter()
            .any(|settled| settled.disposition != Disposition::Ack)
    );
    assert_eq!(deploys.sandbox.dead_letters().await.len(), THRESHOLD);
    assert_eq!(deploys.sandbox.count("inbox_messages").await, 1);
}

#[tokio::test]
async fn reconnects_do_not_close_it() {
    let mut deploys = Deploys::with_orders(THRESHOLD + 1).await;
    deploys.capabilities = Capabilities::new().settle_window(Duration::from_mins(30));
    deploys.probe_interval = HOUR;
    let running = deploys.builder(typo::handler()).start().await;
    let monitor = running.monitor();
    until_open(&monitor).await;
    for _ in 0..8 {
        eventually("it is delivered", || async {
            deploys.sandbox.broker.queue_state("orders").ready == 0
        })
        .await;
        deploys.sandbox.broker.disconnect("orders");
    }
    running.stop().await;
    assert_eq!(deploys.sandbox.dead_letters().await.len(), THRESHOLD);
    assert_eq!(deploys.sandbox.count("inbox_messages").await, 0);
}
