//! An idle worker takes the messages that a busy worker cannot start, and a message that must run exclusively does not
//! block others needlessly. SQLite is excluded, because it has only one worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_guarantees::dispatch::InBatches;
use inbox_guarantees::recorded::{Record, Recorded};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually, order,
};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};
use tokio::sync::Semaphore;

/// Blocks slow messages until it is opened.
#[derive(Clone)]
struct Valve {
    open: Arc<Semaphore>,
    /// How often a message has reached the valve.
    reached: Arc<AtomicUsize>,
}

impl Valve {
    fn closed() -> Self {
        Self {
            open: Arc::new(Semaphore::new(0)),
            reached: Arc::default(),
        }
    }

    async fn pass(&self) {
        self.reached.fetch_add(1, Ordering::SeqCst);
        self.open.acquire().await.unwrap().forget();
    }

    /// Releases the message that arrived first.
    fn let_one_pass(&self) {
        self.open.add_permits(1);
    }

    fn open(&self) {
        self.open.add_permits(1000);
    }

    async fn is_reached(&self) {
        eventually("a message waits at the valve", || async {
            self.reached.load(Ordering::SeqCst) > 0
        })
        .await;
    }
}

/// How often the first message of a group was tried.
#[derive(Clone, Default)]
struct Runs(Arc<AtomicUsize>);

fn slow(id: &str) -> Envelope {
    order(id).message_type("Slow")
}

fn quick_ids(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("quick-{number}")).collect()
}

struct StalledInbox<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    record: Record,
    valve: Valve,
    running: Running,
}

impl<Db: TestDatabase> StalledInbox<Db> {
    /// Starts two workers with this backlog.
    async fn with(
        messages: impl IntoIterator<Item = Envelope>,
        configure: impl FnOnce(InboxBuilder<Db>) -> InboxBuilder<Db>,
    ) -> Self {
        let sandbox = Db::fresh(8).await;
        for message in messages {
            sandbox.publish(message);
        }
        let valve = Valve::closed();
        let (source, record) = Recorded::new(sandbox.broker.queue("orders"));
        let builder = sandbox
            .builder()
            .source("orders", source)
            .state(valve.clone())
            .state(Runs::default())
            .concurrency(2)
            .prefetch(32)
            .claim_timeout(Duration::from_millis(500))
            .fast_retries();
        Self {
            running: configure(builder).start().await,
            sandbox,
            record,
            valve,
        }
    }

    /// Waits until these messages are processed while others are blocked at the valve.
    async fn are_done(&self, ids: &[String]) {
        self.valve.is_reached().await;
        eventually("everything but the slow one is done", || async {
            let mut done = 0;
            for id in ids {
                done += self.sandbox.ledger_rows(id).await;
            }
            done == ids.len() as i64
        })
        .await;
    }

    async fn end(self) -> Sandbox<Db> {
        self.valve.open();
        self.sandbox.until_acked().await;
        self.running.stop().await;
        self.sandbox
    }
}

inbox_guarantees::on_each_server_tiered!(
    /// Returns a transaction that holds the claim of `m-1`.
    async fn in_work_elsewhere(sandbox: &Sandbox<Db>) -> sqlx::Transaction<'static, Db> {
        let mut elsewhere = sandbox.pool.begin().await.unwrap();
        let claim = "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing')";
        sqlx::query(claim).execute(&mut *elsewhere).await.unwrap();
        elsewhere
    }

    #[inbox_handler(consumer = "billing", on = "Slow", timeout = "2m")]
    async fn charge_slowly(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(valve): State<Valve>,
    ) -> Result<(), HandlerError> {
        valve.pass().await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced", timeout = "2m")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    /// The first message fails, and waits at the valve when it is tried again.
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", timeout = "2m")]
    async fn fail_first(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(valve): State<Valve>,
        State(runs): State<Runs>,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "first" {
            if runs.0.fetch_add(1, Ordering::SeqCst) == 0 {
                return Err("the first run fails".into());
            }
            valve.pass().await;
        }
        bill!(Db, order, id, tx);
        Ok(())
    }

    /// Like `fail_first`, but fails at COMMIT, and only once another message is queued.
    #[inbox_handler(consumer = "billing", on = "Entangled", timeout = "2m")]
    async fn forget_a_savepoint(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(valve): State<Valve>,
        State(runs): State<Runs>,
        State(go): State<Go>,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "first" {
            if runs.0.fetch_add(1, Ordering::SeqCst) == 0 {
                std::mem::forget(tx.savepoint().await?);
                let _ = go.0.acquire().await.unwrap();
            } else {
                valve.pass().await;
            }
        }
        bill!(Db, order, id, tx);
        Ok(())
    }

    /// Gathering a batch stops at another handler's message.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_cannot_join_a_batch_is_processed_while_the_batch_runs() {
        let ids = quick_ids(8);
        let messages = std::iter::once(slow("slow")).chain(ids.iter().map(|id| order(id)));
        let stalled = StalledInbox::<Db>::with(messages, |builder| {
            builder
                .register(InBatches(charge_slowly::handler()))
                .register(charge::handler())
        })
        .await;
        stalled.are_done(&ids).await;
        let sandbox = stalled.end().await;
        sandbox.assert_stored_once("slow").await;
        assert_eq!(sandbox.ledger_total().await, 9);
    }

    /// If that message waited, all messages with its ordering key would wait too.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_ordering_key_whose_first_message_does_not_fit_is_done_in_order_while_the_batch_runs()
     {
        let ids = quick_ids(12);
        let messages =
            std::iter::once(slow("slow")).chain(ids.iter().map(|id| order(id).key("acc-1")));
        let stalled = StalledInbox::<Db>::with(messages, |builder| {
            builder
                .register(InBatches(charge_slowly::handler()))
                .register(charge::handler())
        })
        .await;
        stalled.are_done(&ids).await;
        let in_order = stalled.sandbox.ledger().await;
        assert_eq!(in_order, ids);
        stalled.end().await.assert_stored_once("slow").await;
    }

    /// The message belongs to the same handler, but cannot join a batch.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_without_an_id_becomes_a_dead_letter_while_the_batch_runs() {
        let without = |n| {
            Envelope::new(format!(r#"{{"account":"acc-1","amount":{n}}}"#)).message_type("Slow")
        };
        let messages = std::iter::once(slow("slow")).chain((0..3).map(without));
        let stalled = StalledInbox::<Db>::with(messages, |builder| {
            builder.register(InBatches(charge_slowly::handler()))
        })
        .await;
        stalled.valve.is_reached().await;
        eventually("their dead letters", || async {
            stalled.sandbox.dead_letters().await == ["invalid_id"; 3]
        })
        .await;
        let sandbox = stalled.end().await;
        sandbox.assert_stored_once("slow").await;
        assert_eq!(sandbox.ledger_total().await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_that_shared_a_transaction_with_a_failed_one_do_not_wait_for_its_retry() {
        let ids = quick_ids(11);
        let messages = std::iter::once(order("first")).chain(ids.iter().map(|id| order(id)));
        let stalled = StalledInbox::<Db>::with(messages, |builder| {
            builder.register(fail_first::handler().messages_per_transaction(16))
        })
        .await;
        stalled.are_done(&ids).await;
        let sandbox = stalled.end().await;
        sandbox.assert_stored_once("first").await;
        assert_eq!(sandbox.ledger_total().await, 12);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }

    /// The worker had already picked its next message, to claim it together with the COMMIT that failed.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_picked_before_a_failed_commit_does_not_wait_for_the_retry() {
        let go = Go(Arc::new(Semaphore::new(0)));
        let entangled = |id: &str| order(id).message_type("Entangled");
        let stalled =
            StalledInbox::<Db>::with([entangled("first"), entangled("second")], |builder| {
                builder
                    .register(InBatches(forget_a_savepoint::handler()))
                    .register(charge::handler())
                    .register(charge_slowly::handler())
                    .state(go.clone())
            })
            .await;
        // Occupies the other worker.
        stalled.sandbox.publish(slow("slow"));
        stalled.valve.is_reached().await;
        let ids = quick_ids(1);
        stalled.sandbox.publish(order(&ids[0]));
        eventually("all are delivered", || async {
            stalled.record.deliveries(&ids[0]) == 1
        })
        .await;
        go.0.add_permits(1);
        eventually("the next try waits too", || async {
            stalled.valve.reached.load(Ordering::SeqCst) == 2
        })
        .await;
        stalled.valve.let_one_pass();
        stalled.are_done(&ids).await;
        let sandbox = stalled.end().await;
        for id in ["first", "second", "slow", "quick-0"] {
            sandbox.assert_stored_once(id).await;
        }
    }

    /// The recorded start belongs to the process that holds the claim, so the redelivery need not run exclusively.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_redelivery_of_a_message_in_flight_elsewhere_does_not_run_exclusively() {
        let stalled = StalledInbox::<Db>::with([slow("slow")], |builder| {
            builder
                .register(charge_slowly::handler())
                .register(charge::handler())
        })
        .await;
        stalled.valve.is_reached().await;
        let elsewhere = in_work_elsewhere(&stalled.sandbox).await;
        let start = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, starts, last_failure) \
                     VALUES ('m-1', 'billing', 0, 3, '')";
        stalled.sandbox.run(start).await;
        let broker = &stalled.sandbox.broker;
        broker.publish_redelivered("orders", order("m-1"));
        eventually("some tries find the claim locked", || async {
            stalled.running.monitor().total().in_progress_elsewhere >= 3
        })
        .await;
        let ids = quick_ids(4);
        for id in &ids {
            stalled.sandbox.publish(order(id));
        }
        stalled.are_done(&ids).await;
        elsewhere.rollback().await.unwrap();
        let sandbox = stalled.end().await;
        for id in ["slow", "m-1"] {
            sandbox.assert_stored_once(id).await;
        }
        let counted = sandbox.count("inbox_attempts").await;
        assert_eq!(counted, 0);
    }

    /// One message has no unfinished start, as after a reconnect. The other has been through three crashes.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_redelivery_that_would_survive_another_crash_does_not_run_exclusively() {
        let stalled = StalledInbox::<Db>::with([slow("slow")], |builder| {
            builder
                .register(charge_slowly::handler())
                .register(charge::handler())
        })
        .await;
        stalled.valve.is_reached().await;
        let starts = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, starts, last_failure) \
                      VALUES ('quick-0', 'billing', 0, 2, '')";
        stalled.sandbox.run(starts).await;
        let ids = quick_ids(2);
        for id in &ids {
            stalled
                .sandbox
                .broker
                .publish_redelivered("orders", order(id));
        }
        stalled.are_done(&ids).await;
        let sandbox = stalled.end().await;
        assert_eq!(sandbox.ledger_total().await, 3);
        let counted = sandbox.count("inbox_attempts").await;
        assert_eq!(counted, 0);
    }

    /// Messages that wait for an exclusive run are nacked when shutdown begins, not when that run ends.
    #[tokio::test(flavor = "multi_thread")]
    async fn shutdown_nacks_messages_that_wait_for_an_exclusive_run() {
        let stalled = StalledInbox::<Db>::with([], |builder| {
            builder
                .register(charge_slowly::handler())
                .register(charge::handler())
                .shutdown_timeout(Duration::from_secs(50))
        })
        .await;
        let start = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, starts, last_failure) \
                     VALUES ('killer', 'billing', 0, 3, '')";
        stalled.sandbox.run(start).await;
        let StalledInbox {
            sandbox,
            record,
            valve,
            running,
        } = stalled;
        sandbox.broker.publish_redelivered("orders", slow("killer"));
        valve.is_reached().await;
        sandbox.publish(order("m-1"));
        eventually("it is delivered", || async {
            record.deliveries("m-1") == 1
        })
        .await;
        let stopping = tokio::spawn(running.stop());
        eventually("it is nacked", || async {
            sandbox.broker.queue_state("orders").ready == 1
        })
        .await;
        assert_eq!(
            sandbox.ledger_total().await,
            0,
            "the exclusive run continues"
        );
        valve.open();
        let stopped = stopping.await.unwrap();
        assert_eq!((stopped.nacked, stopped.aborted), (1, 0));
        assert_eq!(
            (
                sandbox.ledger_rows("killer").await,
                sandbox.ledger_total().await
            ),
            (1, 1)
        );
    }
);

/// Releases a handler.
#[derive(Clone)]
struct Go(Arc<Semaphore>);
