//! Processing resumes automatically after a database or broker outage, and the monitor reports the cause meanwhile.

use std::time::{Duration, Instant};

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::outage::OwnDatabase;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually, on_each_database, order, workers,
};
use inbox_runtime::brokers::QueueKind;
use inbox_runtime::handler::Handler;
use inbox_runtime::monitor::Condition;
use inbox_runtime::{HandlerError, Inbox, InboxDatabase, MessageId, Monitor, Tx, inbox_handler};
use sqlx::Pool;
use tokio::sync::Barrier;

/// Long enough for the reconnect backoff to reach its maximum of 5 seconds.
const OUTAGE: Duration = Duration::from_secs(12);

/// How soon processing must resume after the outage.
const RESUMED: Duration = Duration::from_secs(10);

/// An inbox under a steady load.
struct Shop {
    queue: TestQueue,
    monitor: Monitor,
    running: Running,
    /// The number of the next message.
    next: usize,
}

impl Shop {
    async fn open<H: Handler<Db: InboxDatabase>>(
        pool: Pool<H::Db>,
        queue: TestQueue,
        handler: H,
    ) -> Self {
        let inbox = Inbox::builder(pool)
            .source("orders", queue.source())
            .serve(handler)
            .concurrency(workers::<H::Db>(2))
            .build()
            .await
            .unwrap();
        let monitor = inbox.monitor();
        assert!(!monitor.health().is_ready(), "nothing was reached yet");
        Self {
            queue,
            monitor,
            running: Running::start(inbox),
            next: 0,
        }
    }

    async fn publish(&mut self) {
        self.queue.publish(order(&format!("m-{}", self.next))).await;
        self.next += 1;
    }

    /// Publishes ten messages a second.
    async fn publish_for(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            self.publish().await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until all messages are in the ledger and the inbox is healthy.
    async fn has_recovered<Db: TestDatabase>(&self, sandbox: &Sandbox<Db>) {
        let all = i64::try_from(self.next).unwrap();
        eventually("all is booked", || async {
            sandbox.ledger_total().await >= all
        })
        .await;
        eventually("all is well", || async { self.monitor.health().is_ready() }).await;
    }

    /// Asserts that processing resumes within `RESUMED`.
    async fn resumes(&self, before: u64) {
        let back = Instant::now();
        eventually("work resumes", || async {
            self.monitor.total().processed > before
        })
        .await;
        assert!(back.elapsed() < RESUMED, "after {:?}", back.elapsed());
    }

    async fn close<Db: TestDatabase>(self, sandbox: &Sandbox<Db>) {
        self.running.stop().await;
        assert_eq!(self.queue.left().await, 0);
        for number in 0..self.next {
            sandbox.assert_stored_once(&format!("m-{number}")).await;
        }
        assert_eq!(
            sandbox.ledger_total().await,
            i64::try_from(self.next).unwrap()
        );
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn processing_resumes_automatically_after_the_database_was_unavailable() {
        let database = OwnDatabase::<Db>::start(4).await;
        let queue = TestQueue::new(QueueKind::Quorum).await;
        let mut shop = Shop::open(database.pool(5), queue, charge::handler()).await;
        shop.publish_for(Duration::from_secs(2)).await;
        shop.has_recovered(&database.sandbox).await;

        database.stop().await;
        let end = Instant::now() + OUTAGE;
        shop.publish_for(OUTAGE / 2).await;
        let before = shop.monitor.total().processed;
        tokio::time::sleep(end.saturating_duration_since(Instant::now())).await;
        let health = shop.monitor.health();
        assert!(
            matches!(&health.database, Condition::Down { failures, error, .. } if *failures > 1 && !error.is_empty()),
            "{health:?}"
        );
        assert_eq!(health.sources, [("orders".to_owned(), Condition::Up)]);
        assert_eq!(shop.monitor.total().processed, before, "without a database");
        database.again();
        shop.resumes(before).await;
        shop.has_recovered(&database.sandbox).await;
        shop.close(&database.sandbox).await;
    }
);

/// Runs one shop through a broker outage. The barrier synchronizes the outage with the other shops.
async fn without_the_broker<H: Handler>(handler: H, broker: &OwnServer, all: &Barrier)
where
    H::Db: TestDatabase,
{
    let sandbox = H::Db::fresh(4).await;
    let queue = TestQueue::on(&broker.url("AMQP_URL"), QueueKind::Quorum, &[]).await;
    let mut shop = Shop::open(sandbox.another_pool(5).await, queue, handler).await;
    shop.publish_for(Duration::from_secs(2)).await;
    shop.has_recovered(&sandbox).await;
    if all.wait().await.is_leader() {
        tokio::task::block_in_place(|| broker.stop());
    }
    eventually("the loss is noticed", || async {
        matches!(shop.monitor.health().sources[0].1, Condition::Down { .. })
    })
    .await;
    tokio::time::sleep(OUTAGE).await;
    let health = shop.monitor.health();
    assert!(!health.is_ready() && health.needs_attention(), "{health:?}");
    assert_eq!(health.database, Condition::Up);
    if all.wait().await.is_leader() {
        tokio::task::block_in_place(|| broker.again());
    }
    all.wait().await;
    shop.queue = shop.queue.after_restart().await;
    let before = shop.monitor.total().processed;
    shop.publish().await;
    shop.resumes(before).await;
    shop.has_recovered(&sandbox).await;
    shop.close(&sandbox).await;
}

/// All databases share one broker, because it is slow to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn processing_resumes_automatically_after_the_broker_was_unavailable() {
    let broker = tokio::task::block_in_place(|| OwnServer::start("rabbitmq"));
    let all = Barrier::new(3);
    tokio::join!(
        without_the_broker(postgres::charge::handler(), &broker, &all),
        without_the_broker(mysql::charge::handler(), &broker, &all),
        without_the_broker(sqlite::charge::handler(), &broker, &all),
    );
}
