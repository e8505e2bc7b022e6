//! Processing resumes automatically after a database or broker outage, and the monitor reports the cause meanwhile.

use inbox_guarantees::alerts::{until_cleared, until_raised};
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::outage::OwnDatabase;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually, on_each_database, order, workers,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::monitor::{AlertKind, Condition, Monitor};
use inbox_runtime::{HandlerError, Inbox, InboxDatabase, MessageId, Tx, inbox_handler};
use sqlx::Pool;
use tokio::sync::Barrier;

/// Returns `true` once several tries to reconnect have failed.
fn stays_down(server: &Condition) -> bool {
    matches!(server, Condition::Down { failures, error, .. } if *failures > 3 && !error.is_empty())
}

/// An inbox and its queue.
struct QueueConsumer {
    queue: TestQueue,
    monitor: Monitor,
    running: Running,
    /// The number of the next message.
    next: usize,
}

impl QueueConsumer {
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

    async fn publish(&mut self, messages: usize) {
        for _ in 0..messages {
            self.queue.publish(order(&format!("m-{}", self.next))).await;
            self.next += 1;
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
        let mut consumer = QueueConsumer::open(database.pool(5), queue, charge::handler()).await;
        consumer.publish(20).await;
        consumer.has_recovered(&database.sandbox).await;

        database.stop().await;
        consumer.publish(60).await;
        eventually("the outage is reported", || async {
            stays_down(&consumer.monitor.health().database)
        })
        .await;
        let health = consumer.monitor.health();
        assert_eq!(health.sources, [("orders".to_owned(), Condition::Up)]);
        assert!(
            consumer.monitor.total().processed <= 20,
            "without a database"
        );
        until_raised(&consumer.monitor, AlertKind::DatabaseUnavailable).await;
        database.again();
        consumer.has_recovered(&database.sandbox).await;
        until_cleared(&consumer.monitor, AlertKind::DatabaseUnavailable).await;
        consumer.close(&database.sandbox).await;
    }
);

/// Runs one consumer through a broker outage. The barrier synchronizes the outage with the other consumers.
async fn without_the_broker<H: Handler>(handler: H, broker: &OwnServer, all: &Barrier)
where
    H::Db: TestDatabase,
{
    let sandbox = H::Db::fresh(4).await;
    let queue = TestQueue::on(&broker.url("AMQP_URL"), QueueKind::Quorum, &[]).await;
    let mut consumer = QueueConsumer::open(sandbox.another_pool(5).await, queue, handler).await;
    consumer.publish(20).await;
    consumer.has_recovered(&sandbox).await;
    if all.wait().await.is_leader() {
        tokio::task::block_in_place(|| broker.stop());
    }
    eventually("the loss is noticed", || async {
        stays_down(&consumer.monitor.health().sources[0].1)
    })
    .await;
    let health = consumer.monitor.health();
    assert!(!health.is_ready() && health.needs_attention(), "{health:?}");
    assert_eq!(health.database, Condition::Up);
    until_raised(&consumer.monitor, AlertKind::SourceDown).await;
    if all.wait().await.is_leader() {
        tokio::task::block_in_place(|| broker.again());
    }
    all.wait().await;
    consumer.queue = consumer.queue.after_restart().await;
    consumer.publish(1).await;
    consumer.has_recovered(&sandbox).await;
    until_cleared(&consumer.monitor, AlertKind::SourceDown).await;
    consumer.close(&sandbox).await;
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
