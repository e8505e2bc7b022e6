//! An in-doubt commit is neither a success nor a failure: it causes no ack and costs no attempt.
//!
//! If the claim exists on the primary, the commit succeeded. A missing claim proves nothing, so the retry's claim
//! decides. SQLite runs in the process, so its responses cannot be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::proxy::{AtCommit, FaultProxy, Proxied};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually, on_each_server, order,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::memory::{Effect, MemoryBroker};
use inbox_runtime::extract::Attempt;
use inbox_runtime::monitor::{AlertKind, Monitor};
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};
use sqlx::pool::PoolOptions;
use sqlx::{MySql, PgPool, Pool, Postgres};

#[derive(Clone, Default)]
struct Entered(Arc<AtomicU32>);

impl Entered {
    fn times(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}

/// Starts a proxy to the server of `sandbox`, with a pool of three connections through it.
async fn through_a_proxy<Db: Proxied>(sandbox: &Sandbox<Db>) -> (FaultProxy, Pool<Db>) {
    let (proxy, options) = Db::proxy_to(sandbox).await;
    let pool = PoolOptions::new()
        .max_connections(3)
        .acquire_timeout(Duration::from_secs(2))
        .connect_lazy_with(options);
    (proxy, pool)
}

fn acks(broker: &MemoryBroker) -> usize {
    let settled = broker.settled();
    settled
        .iter()
        .filter(|settled| settled.disposition == Disposition::Ack)
        .count()
}

/// Asserts that a commit was in doubt, and that its delivery was settled only once, with an ack.
fn assert_acked_once_at_the_end(broker: &MemoryBroker, monitor: &Monitor) {
    let counts = monitor.total();
    assert_eq!(counts.unknown_commits, 1, "{counts:?}");
    let settled = broker.settled();
    let verdicts: Vec<_> = settled
        .iter()
        .map(|it| (it.disposition, it.effect))
        .collect();
    assert_eq!(verdicts, [(Disposition::Ack, Effect::Done)], "{settled:?}");
}

/// Asserts that the claim was found without a retry.
fn assert_acked_immediately(broker: &MemoryBroker, monitor: &Monitor) {
    let settled = broker.settled();
    let verdicts: Vec<_> = settled.iter().map(|settled| settled.disposition).collect();
    assert_eq!(verdicts, [Disposition::Ack], "{settled:?}");
    assert_eq!(monitor.total().duplicates, 0);
}

on_each_server!(
    #[inbox_handler(consumer = "billing", timeout = "5s")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(entered): State<Entered>,
        Attempt(attempt): Attempt,
    ) -> Result<(), HandlerError> {
        // Checks here, because a success deletes the count of attempts.
        if attempt != 1 {
            return Err(HandlerError::reject("the unknown outcome was counted"));
        }
        entered.0.fetch_add(1, Ordering::SeqCst);
        bill!(Db, order, id, tx);
        if id.as_str().starts_with("rejected") {
            return Err(HandlerError::reject("never"));
        }
        Ok(())
    }

    pub(super) fn builder(
        sandbox: &Sandbox<Db>,
        pool: Pool<Db>,
        entered: &Entered,
    ) -> InboxBuilder<Db> {
        sandbox
            .inbox_on(pool)
            .serve(charge::handler())
            .state(entered.clone())
            .concurrency(1)
            .claim_timeout(Duration::from_millis(300))
            .commit_timeout(Duration::from_secs(1))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_cut_before_commit_is_executed_is_not_acked_and_the_effect_is_stored_once()
    {
        let sandbox = Db::fresh(3).await;
        let (proxy, pool) = through_a_proxy(&sandbox).await;
        let entered = Entered::default();
        let runs_at_ack = Arc::new(AtomicU32::new(0));
        let (runs, noted) = (entered.clone(), Arc::clone(&runs_at_ack));
        let inbox = builder(&sandbox, pool, &entered).on_fail_point(move |point, _| {
            if point == FailPoint::BeforeAck {
                noted.store(runs.times(), Ordering::SeqCst);
            }
        });
        let inbox = inbox.build().await.unwrap();
        proxy.at_commits(&[AtCommit::CutBefore]);
        sandbox.publish(order("m-1"));
        let monitor = inbox.monitor();
        let running = Running::start(inbox);

        sandbox.until_acked().await;
        assert_eq!(proxy.struck(), 1);
        assert_eq!(runs_at_ack.load(Ordering::SeqCst), 2);
        assert_acked_once_at_the_end(&sandbox.broker, &monitor);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(entered.times(), 2);
        assert_eq!(sandbox.attempts("m-1").await, 0);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_cut_after_commit_was_executed_is_acked_when_the_claim_was_found() {
        let sandbox = Db::fresh(3).await;
        let (proxy, pool) = through_a_proxy(&sandbox).await;
        let entered = Entered::default();
        let inbox = builder(&sandbox, pool, &entered).build().await.unwrap();
        proxy.at_commits(&[AtCommit::CutAfter]);
        sandbox.publish(order("m-1"));
        let monitor = inbox.monitor();
        let running = Running::start(inbox);

        sandbox.until_acked().await;
        assert_eq!(proxy.struck(), 1);
        assert_acked_immediately(&sandbox.broker, &monitor);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(entered.times(), 1);
        assert_eq!(sandbox.attempts("m-1").await, 0);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn commits_lost_many_times_in_a_row_count_no_attempt_and_make_no_dead_letter() {
        let sandbox = Db::fresh(3).await;
        let (proxy, pool) = through_a_proxy(&sandbox).await;
        let entered = Entered::default();
        let inbox = builder(&sandbox, pool, &entered).build().await.unwrap();
        // One more than the handler's max_attempts.
        proxy.at_commits(&[AtCommit::CutBefore; 6]);
        sandbox.publish(order("m-1"));
        let running = Running::start(inbox);
        sandbox.until_acked().await;
        assert_eq!(proxy.struck(), 6);
        assert_eq!(entered.times(), 7);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.attempts("m-1").await, 0);
        assert!(sandbox.dead_letters().await.is_empty());
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_commit_without_a_response_is_in_doubt_and_then_found_committed() {
        let sandbox = Db::fresh(3).await;
        let (proxy, pool) = through_a_proxy(&sandbox).await;
        let entered = Entered::default();
        let inbox = builder(&sandbox, pool, &entered).build().await.unwrap();
        proxy.at_commits(&[AtCommit::FreezeAfter]);
        sandbox.publish(order("m-1"));
        let monitor = inbox.monitor();
        let running = Running::start(inbox);
        eventually("the commit is executed", || async {
            sandbox.claims("m-1").await == 1
        })
        .await;
        assert!(
            sandbox.broker.settled().is_empty(),
            "settled although COMMIT has no response"
        );
        sandbox.until_acked().await;
        assert_acked_immediately(&sandbox.broker, &monitor);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(entered.times(), 1);
        assert_eq!(sandbox.attempts("m-1").await, 0);
        running.stop().await;
    }

    /// After the partition, a session that will never commit holds the claim. The outcome is unknown until the server
    /// closes that session.
    #[tokio::test(flavor = "multi_thread")]
    async fn while_a_cut_off_commit_holds_the_claim_its_retry_is_neither_acked_nor_counted() {
        let sandbox = Db::fresh(3).await;
        let (proxy, pool) = through_a_proxy(&sandbox).await;
        let entered = Entered::default();
        let inbox = builder(&sandbox, pool, &entered).build().await.unwrap();
        proxy.at_commits(&[AtCommit::FreezeBefore]);
        sandbox.publish(order("m-1"));
        let monitor = inbox.monitor();
        let running = Running::start(inbox);
        eventually("two retries find the claim locked", || async {
            monitor.total().in_progress_elsewhere >= 2
        })
        .await;
        assert_eq!(acks(&sandbox.broker), 0);
        assert_eq!(entered.times(), 1);
        assert_eq!(sandbox.claims("m-1").await, 0);
        proxy.cut();
        sandbox.until_acked().await;
        assert_acked_once_at_the_end(&sandbox.broker, &monitor);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(entered.times(), 2);
        assert_eq!(sandbox.attempts("m-1").await, 0);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_letter_whose_commit_gets_no_response_is_stored_once_and_then_acked() {
        for strike in [AtCommit::CutBefore, AtCommit::CutAfter] {
            let sandbox = Db::fresh(3).await;
            let (proxy, pool) = through_a_proxy(&sandbox).await;
            let entered = Entered::default();
            let inbox = builder(&sandbox, pool, &entered).build().await.unwrap();
            proxy.at_commits(&[strike]);
            sandbox.publish(order("rejected-1"));
            let monitor = inbox.monitor();
            let running = Running::start(inbox);
            sandbox.until_acked().await;
            assert_eq!(proxy.struck(), 1);
            assert_acked_once_at_the_end(&sandbox.broker, &monitor);
            assert_eq!(sandbox.dead_letters().await, ["rejected"], "{strike:?}");
            assert_eq!(sandbox.claims("rejected-1").await, 0, "{strike:?}");
            assert_eq!(sandbox.ledger_total().await, 0, "{strike:?}");
            running.stop().await;
        }
    }
);

/// The next claim shares the round trip of the commit, so neither gets a response.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_next_claim_does_not_fail_the_committed_message_on_mysql() {
    let sandbox = MySql::fresh(3).await;
    let (proxy, pool) = through_a_proxy(&sandbox).await;
    let entered = Entered::default();
    let inbox = sandbox
        .inbox_on(pool)
        .register(mysql::charge::handler())
        .state(entered)
        .concurrency(1)
        .claim_timeout(Duration::from_millis(300))
        .commit_timeout(Duration::from_secs(1))
        .build()
        .await
        .unwrap();
    let monitor = inbox.monitor();
    proxy.at_commits(&[AtCommit::FreezeAfter]);
    for id in ["m-1", "m-2"] {
        sandbox.publish(order(id));
    }
    let running = Running::start(inbox);
    let is_acked = || async { acks(&sandbox.broker) > 0 };
    eventually("the claim has decided the commit", is_acked).await;
    proxy.cut();
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(proxy.struck(), 1);
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
    let counts = monitor.total();
    assert_eq!((counts.processed, counts.failures), (2, 0), "{counts:?}");
    for id in ["m-1", "m-2"] {
        sandbox.assert_stored_once(id).await;
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_commit_that_waits_for_a_missing_standby_is_not_acked_before_it_ends() {
        let server = OwnServer::start("postgres");
        let (admin, app) = (server.url("POSTGRES_ADMIN_URL"), server.url("POSTGRES_URL"));
        let sandbox = Sandbox::on_server(&admin, &app, 4).await;
        let admin = PgPool::connect(&admin).await.unwrap();
        let set = async |sql: &str| {
            Postgres::run(&admin, sql).await;
            Postgres::run(&admin, "SELECT pg_reload_conf()").await;
        };
        let entered = Entered::default();
        let inbox = postgres::builder(&sandbox, sandbox.pool.clone(), &entered)
            .build()
            .await
            .unwrap();
        let (monitor, running) = (inbox.monitor(), Running::start(inbox));
        running.until_ready().await;
        set("ALTER SYSTEM SET synchronous_standby_names = 'missing'").await;
        eventually("the server waits for a standby", || async {
            let texts = Postgres::texts(&admin, "SHOW synchronous_standby_names").await;
            texts == ["missing"]
        })
        .await;
        sandbox.publish(order("m-1"));

        eventually("COMMIT waits", || async {
            let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
            Postgres::number(&admin, waiting).await >= 1
        })
        .await;
        // Its retry waits until commits work again.
        eventually("the commit is in doubt", || async {
            monitor.total().unknown_commits >= 1
        })
        .await;
        assert!(monitor.health().alerts.has(AlertKind::CommitsStalled));
        assert_eq!(acks(&sandbox.broker), 0, "{:?}", sandbox.broker.settled());
        assert_eq!(entered.times(), 1);

        set("ALTER SYSTEM RESET synchronous_standby_names").await;
        sandbox.until_acked().await;
        assert_acked_once_at_the_end(&sandbox.broker, &monitor);
        assert!(!monitor.health().alerts.has(AlertKind::CommitsStalled));
        assert_eq!(entered.times(), 1);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.attempts("m-1").await, 0);
        running.stop().await;
    }
}
