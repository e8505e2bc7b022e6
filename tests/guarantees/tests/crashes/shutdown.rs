//! Neither a graceful nor a forced shutdown leaves work half done.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use inbox_guarantees::dispatch::{Serve as _, held_order, in_one_transaction, is_shared};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, eventually, on_each_database_tiered,
    order, workers,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Tx, inbox_handler};
use tokio::sync::watch;

/// Holds handlers until it opens, and counts how many have started.
#[derive(Clone, Default)]
struct Gate {
    is_open: watch::Sender<bool>,
    started: Arc<AtomicUsize>,
}

impl Gate {
    fn opened() -> Self {
        Self {
            is_open: watch::Sender::new(true),
            started: Arc::default(),
        }
    }

    fn started(&self) -> usize {
        self.started.load(Ordering::SeqCst)
    }
}

const PREFETCHED: usize = 20;

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", timeout = "5m")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(gate): State<Gate>,
    ) -> Result<(), HandlerError> {
        // Counts before billing, because the other handlers block on the first one's row lock and are aborted there.
        gate.started.fetch_add(1, Ordering::SeqCst);
        bill!(Db, order, id, tx);
        gate.is_open.subscribe().wait_for(|open| *open).await?;
        Ok(())
    }

    /// Starts an inbox, waits until its workers and prefetch are full, and stops it.
    async fn stopped_with(
        handlers_finish: bool,
        grace: Duration,
    ) -> (
        inbox_guarantees::Sandbox<Db>,
        inbox_runtime::monitor::ShutdownReport,
        Gate,
        Duration,
    ) {
        let sandbox = Db::fresh(10).await;
        let gate = Gate::default();
        let running_at_once = workers::<Db>(3);
        let inbox = sandbox
            .inbox()
            .serve(charge::handler())
            .state(gate.clone())
            .concurrency(running_at_once)
            .prefetch(running_at_once + PREFETCHED)
            .shutdown_timeout(grace)
            .build()
            .await
            .unwrap();
        for number in 0..running_at_once + PREFETCHED {
            sandbox.publish(held_order(&format!("m-{number}")));
        }
        // One more, which stays with the broker.
        sandbox.publish(order("later"));
        let monitor = inbox.monitor();
        let running = Running::start(inbox);
        eventually("the workers and prefetch are full", || async {
            gate.started() >= running_at_once
                && sandbox.broker.queue_state("orders").outstanding == running_at_once + PREFETCHED
        })
        .await;
        let asked = Instant::now();
        let (stopped, ()) = tokio::join!(running.stop(), async {
            eventually("the shutdown", || async { monitor.health().is_stopping }).await;
            gate.is_open.send_replace(handlers_finish);
        });
        (sandbox, stopped, gate, asked.elapsed())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn running_handlers_finish_within_the_shutdown_timeout_and_prefetched_messages_are_nacked()
     {
        let (sandbox, stopped, gate, _) = stopped_with(true, Duration::from_mins(1)).await;
        let running_at_once = workers::<Db>(3);
        let all = running_at_once + PREFETCHED;
        let finished = gate.started();
        let may = running_at_once..=running_at_once * in_one_transaction().end();
        assert!(
            may.contains(&finished),
            "{finished}, not {may:?}: no new transaction starts"
        );
        assert_eq!(stopped.aborted, 0);
        assert_eq!(stopped.nacked, all - finished);
        let settled = sandbox.broker.settled();
        let acked = settled
            .iter()
            .filter(|s| s.disposition == Disposition::Ack)
            .count();
        assert_eq!((acked, settled.len()), (finished, all));
        assert_eq!(sandbox.ledger_total().await, acked as i64);
        assert_eq!(sandbox.claims_total().await, acked as i64);
        assert_eq!(
            sandbox.broker.queue_state("orders").ready,
            all - finished + 1
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn handlers_that_exceed_the_shutdown_timeout_are_rolled_back() {
        let grace = Duration::from_secs(1);
        let (sandbox, stopped, gate, took) = stopped_with(false, grace).await;
        let running_at_once = workers::<Db>(3);
        assert_eq!(gate.started(), running_at_once, "no new handler starts");
        assert_eq!(stopped.aborted, running_at_once);
        // Messages that never started, and those that shared a transaction with an aborted one.
        let most = PREFETCHED + if is_shared() { running_at_once } else { 0 };
        assert!((PREFETCHED..=most).contains(&stopped.nacked), "{stopped:?}");
        assert!(took >= grace, "{took:?}");
        assert!(
            sandbox
                .broker
                .settled()
                .iter()
                .all(|s| s.disposition != Disposition::Ack)
        );
        assert_eq!(sandbox.ledger_total().await, 0);
        assert_eq!(sandbox.claims_total().await, 0);
        assert_eq!(sandbox.balance("acc-1").await, 0);
        assert_eq!(
            sandbox.count("inbox_attempts").await,
            0,
            "it counts nothing"
        );
        assert_eq!(
            sandbox.broker.queue_state("orders").ready,
            running_at_once + PREFETCHED + 1,
            "all messages are redelivered"
        );
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn dropping_run_until_anywhere_leaves_no_open_transaction_and_no_partial_work() {
            let sandbox = Db::fresh(10).await;
            let rounds: u64 = 9;
            for round in 0..rounds {
                let inbox = sandbox
                    .inbox()
                    .serve(charge::handler())
                    .state(Gate::opened())
                    .concurrency(workers::<Db>(3))
                    .build()
                    .await
                    .unwrap();
                for number in 0..4 {
                    sandbox.publish(order(&format!("m-{round}-{number}")));
                }
                let running = tokio::spawn(inbox.run_until(pending()));
                // Ranges from before the first statement to after the last, in uneven steps.
                tokio::time::sleep(Duration::from_micros(round * 7919 % 12_000)).await;
                running.abort();
                let _ = running.await;
                if round % 3 == 0 {
                    // Only some rounds wait, so that in the others the new workers overlap with the old.
                    eventually("the workers gone", || async {
                        sandbox.broker.queue_state("orders").outstanding == 0
                    })
                    .await;
                }
            }
            eventually("the last workers gone", || async {
                sandbox.broker.queue_state("orders").outstanding == 0
            })
            .await;
            // A dropped inbox takes no new messages.
            sandbox.publish(order("late"));
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(sandbox.ledger_rows("late").await, 0);
            // Every ack follows a commit, and the broker keeps all unacknowledged messages.
            let acked = sandbox
                .broker
                .settled()
                .iter()
                .filter(|s| s.disposition == Disposition::Ack)
                .count();
            assert!(sandbox.ledger_total().await >= acked as i64);
            assert_eq!(sandbox.claims_total().await, sandbox.ledger_total().await);
            Db::assert_clean(&sandbox.pool).await;

            let running = sandbox
                .inbox()
                .serve(charge::handler())
                .state(Gate::opened())
                .start()
                .await;
            sandbox.until_acked().await;
            running.stop().await;
            let all = 4 * rounds as i64 + 1;
            assert_eq!(sandbox.ledger_total().await, all);
            assert_eq!(sandbox.claims_total().await, all);
            assert_eq!(sandbox.balance("acc-1").await, 100 * all);
            assert!(sandbox.dead_letters().await.is_empty());
            assert_eq!(sandbox.count("inbox_attempts").await, 0);
            Db::assert_clean(&sandbox.pool).await;
        }
    }
);

mod statements_on_mysql {
    use super::*;
    use sqlx::MySql;

    #[inbox_handler(consumer = "billing", timeout = "10m")]
    async fn sleep_on_the_server(
        order: OrderPlaced,
        tx: &mut Tx<MySql>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(MySql, order, id, tx);
        sqlx::query("DO SLEEP(600)").execute(&mut *tx).await?;
        Ok(())
    }

    /// The server keeps running the statement of a disconnected client, and keeps its locks.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_statement_of_a_canceled_handler_ends_before_the_process_exits() {
        let sandbox = MySql::fresh(6).await;
        let url = sandbox.url.clone();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        // Simulates a process: no background task outlives this runtime.
        let process = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let pool = inbox_guarantees::mysql_pool(url.parse().unwrap(), 4).await;
                let broker = MemoryBroker::new();
                broker.publish("orders", order("m-1"));
                let inbox = Inbox::builder(pool)
                    .source("orders", broker.queue("orders"))
                    .register(sleep_on_the_server::handler())
                    .concurrency(1)
                    .shutdown_timeout(Duration::ZERO)
                    .build()
                    .await
                    .unwrap();
                inbox.run_until(async { drop(stopped.await) }).await
            })
        });
        let at_it = "SELECT count(*) FROM information_schema.PROCESSLIST \
                     WHERE DB = DATABASE() AND INFO LIKE 'DO SLEEP%'";
        eventually("the statement runs", || async {
            sandbox.number(at_it).await == 1
        })
        .await;
        stop.send(()).unwrap();
        let stopped = tokio::task::spawn_blocking(|| process.join().unwrap())
            .await
            .unwrap();
        assert_eq!(stopped.aborted, 1);
        eventually("the statement has ended", || async {
            sandbox.number(at_it).await == 0
        })
        .await;
        MySql::assert_clean(&sandbox.pool).await;
        assert_eq!(sandbox.ledger_total().await, 0);
    }
}
