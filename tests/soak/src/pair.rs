//! Two chained services under load, for the runs that damage the broker between them.
//!
//! ```text
//! orders ─► outbox, relay ─► any broker ─► inbox ─► billing
//! ```
//!
//! Each service has its own PostgreSQL database, and writes one ledger row for each order. The row has the order's
//! number, counted from 1, and its message id. In the end, the two ledgers must be equal.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase as _};
use inbox_guarantees::{nats, redis, sqs};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::Publisher;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::sqs::Sqs;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{MessageId, State, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, sleep};

use crate::broker::{Broker, Queue};
use crate::verdict::Verdict;

/// How long a wait lasts without progress.
const LIMIT: Duration = Duration::from_secs(150);

const POLL: Duration = Duration::from_millis(100);

/// Handlers wait while this is locked for writing.
type Gate = Arc<RwLock<()>>;

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(gate): State<Gate>,
) -> sqlx::Result<()> {
    drop(gate.read().await);
    Postgres::bill(tx, &order, id.as_str()).await
}

/// The running services. A wait that stalls returns an error with the services' alerts.
pub(crate) struct Pair {
    pub(crate) orders: Sandbox<Postgres>,
    pub(crate) billing: Sandbox<Postgres>,
    relay: Running,
    consumer: Option<Running>,
    /// Dropping the sender ends the task.
    load: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    gate: Gate,
}

impl Pair {
    /// Starts both services, and places `rate` orders per second. `destination` must lead to `source`.
    pub(crate) async fn start(
        source: impl Source,
        publisher: impl Publisher + 'static,
        destination: &str,
        rate: u32,
    ) -> Self {
        let orders = Postgres::fresh(10).await;
        let mut pair = Self {
            relay: orders.builder().relay(publisher).start().await,
            orders,
            billing: Postgres::fresh(10).await,
            consumer: None,
            load: None,
            gate: Gate::default(),
        };
        pair.start_billing(source).await;
        let (stop, stopped) = oneshot::channel();
        let load = place_orders(
            pair.orders.pool.clone(),
            destination.to_owned(),
            rate,
            stopped,
        );
        pair.load = Some((stop, tokio::spawn(load)));
        pair
    }

    /// Starts both services on `queue`, as [`start`](Self::start) does.
    ///
    /// Keeps the adapters' default timeouts, because short ones could replace clients that hold stale state.
    pub(crate) async fn on(queue: &Queue, rate: u32) -> Self {
        let (Queue { url, name, .. }, to) = (queue, &queue.destination());
        match queue.broker {
            Broker::RabbitMq => {
                let broker = RabbitMq::new(url);
                Self::start(broker.queue(name), broker.publisher(), to, rate).await
            }
            Broker::Kafka => {
                let broker = Kafka::new(url);
                Self::start(broker.topic(name).group(name), broker.publisher(), to, rate).await
            }
            Broker::Nats => {
                let broker = Nats::new(url);
                Self::start(
                    broker.consumer(name, nats::CONSUMER),
                    broker.publisher(),
                    to,
                    rate,
                )
                .await
            }
            Broker::Redis => {
                let broker = Redis::new(url);
                Self::start(
                    broker.stream(name, redis::GROUP),
                    broker.publisher(),
                    to,
                    rate,
                )
                .await
            }
            Broker::Sqs => {
                let queue = sqs::TestQueue::at(name);
                Self::start(queue.source(), Sqs::new(queue.client).publisher(), to, rate).await
            }
        }
    }

    pub(crate) async fn start_billing(&mut self, source: impl Source) {
        let inbox = self.billing.builder().source("orders", source);
        let inbox = inbox
            .register(charge::handler())
            .state(Arc::clone(&self.gate));
        self.consumer = Some(inbox.concurrency(4).prefetch(8).start().await);
    }

    pub(crate) async fn stop_billing(&mut self) {
        if let Some(consumer) = self.consumer.take() {
            consumer.stop().await;
        }
    }

    /// Blocks the handlers until the guard is dropped. The source stays open.
    pub(crate) async fn block_billing(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.gate).write_owned().await
    }

    /// Returns the number of the last order that was committed.
    pub(crate) async fn placed(&self) -> i64 {
        self.orders.ledger_total().await
    }

    /// Returns the highest number of an order that has a charge.
    pub(crate) async fn newest_charged(&self) -> i64 {
        let newest = "SELECT coalesce(max(amount), 0)::bigint FROM ledger";
        self.billing.number(newest).await
    }

    /// Counts the orders with these numbers that have no charge.
    pub(crate) async fn missing(&self, numbers: RangeInclusive<i64>) -> i64 {
        let (first, last) = numbers.into_inner();
        let charged = format!(
            "SELECT count(DISTINCT amount) FROM ledger WHERE amount BETWEEN {first} AND {last}"
        );
        last - first + 1 - self.billing.number(&charged).await
    }

    /// Waits until each order with one of these numbers has a charge, including those that are not placed yet.
    pub(crate) async fn until_charged(&self, numbers: RangeInclusive<i64>) -> Result<(), String> {
        let what = format!("of the orders {numbers:?} have no charge");
        self.until_none(&what, || self.missing(numbers.clone()))
            .await
    }

    /// Waits until the order with this number, or any later one, has a charge.
    pub(crate) async fn until_charged_from(&self, number: i64) -> Result<(), String> {
        let behind = || async move { number - self.newest_charged().await };
        self.until_none("or more new orders have no charge", behind)
            .await
    }

    /// Waits until `count` is no longer positive. `what` follows the count in the error.
    pub(crate) async fn until_none<F: Future<Output = i64>>(
        &self,
        what: &str,
        count: impl Fn() -> F,
    ) -> Result<(), String> {
        let (mut least, mut time_limit) = (i64::MAX, TimeLimit::new(LIMIT));
        while time_limit.has_time_left() {
            match count().await {
                ..=0 => return Ok(()),
                left if left < least => (least, time_limit) = (left, TimeLimit::new(LIMIT)),
                _ => {}
            }
            sleep(POLL).await;
        }
        let services = self.consumer.iter().chain([&self.relay]);
        let alerts = Vec::from_iter(services.flat_map(|one| one.monitor().health().alerts));
        Err(format!("{least} {what}; the alerts are {alerts:?}"))
    }

    /// Ends the load, and waits until every order is sent and charged.
    pub(crate) async fn drain(&mut self) -> Result<(), String> {
        self.stop_load().await;
        let unsent = || self.orders.count("inbox_outbox WHERE status <> 'sent'");
        self.until_none("messages are unsent", unsent).await?;
        self.until_charged(1..=self.placed().await).await
    }

    async fn stop_load(&mut self) {
        if let Some((stop, task)) = self.load.take() {
            drop(stop);
            task.await.expect("the load panicked");
        }
    }

    /// Stops the services and compares their ledgers. Call [`drain`](Self::drain) first.
    pub(crate) async fn judge(mut self) -> Verdict {
        self.stop_load().await;
        self.stop_billing().await;
        self.relay.stop().await;
        let rows = "SELECT concat('order ', amount, ' with the id ', msg_id) FROM ledger";
        let mut verdict = compare(
            &self.orders.texts(rows).await,
            &self.billing.texts(rows).await,
        );
        for text in self.billing.dead_letter_texts().await {
            verdict
                .wrong
                .push(format!("billing has a dead letter: {text}"));
        }
        verdict
    }
}

async fn place_orders(
    pool: PgPool,
    destination: String,
    rate: u32,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 1.. {
        tokio::select! {
            _ = &mut stopped => return,
            _ = ticks.tick() => {}
        }
        let placed = place_order(&pool, &destination, number).await;
        placed.expect("failed to place an order");
    }
}

async fn place_order(pool: &PgPool, destination: &str, number: i64) -> sqlx::Result<()> {
    // The account has no row, so that handlers do not wait for each other's lock.
    let order = OrderPlaced {
        account: "guest".to_owned(),
        amount: number,
    };
    let mut tx = pool.begin().await?;
    let id = tx.publish(destination, &order).await?;
    sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)")
        .bind(&order.account)
        .bind(number)
        .bind(id.as_str())
        .execute(&mut *tx)
        .await?;
    tx.commit().await
}

pub(crate) fn compare(orders: &[String], charges: &[String]) -> Verdict {
    let mut verdict = Verdict {
        chained: orders.len(),
        processed: charges.len(),
        ..Verdict::default()
    };
    let mut times = BTreeMap::<&str, usize>::new();
    for charge in charges {
        *times.entry(charge).or_default() += 1;
    }
    for order in orders {
        match times.remove(order.as_str()) {
            None => verdict.lost.push(format!("{order} has no charge")),
            Some(1) => {}
            Some(times) => verdict.doubled.push(format!("{order} has {times} charges")),
        }
    }
    let unknown = times
        .keys()
        .map(|order| format!("{order} was charged but never placed"));
    verdict.wrong.extend(unknown);
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_fault_is_found() {
        let rows = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
        for (charges, faults) in [
            ("b a", [0, 0, 0]),
            ("a", [1, 0, 0]),
            ("a b b", [0, 1, 0]),
            ("a b c", [0, 0, 1]),
        ] {
            let verdict = compare(&rows("a b"), &rows(charges));
            let found = [verdict.lost, verdict.doubled, verdict.wrong].map(|all| all.len());
            assert_eq!(found, faults, "{charges}");
        }
    }
}
