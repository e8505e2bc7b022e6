//! The status shows whether a consumer keeps up, and its history counts each message once.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_raised};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::admin::{Admin, ConsumerState, Period, Role, Status};
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::monitor::AlertKind::Behind;
use inbox_runtime::{HandlerError, InboxDatabase, MessageId, State, Tx, inbox_handler};
use sqlx::Postgres;

const INTERVAL: Duration = Duration::from_millis(100);
const THRESHOLD: Duration = Duration::from_secs(1);

/// A dependency that is slow until it is fixed.
#[derive(Clone, Default)]
struct Dependency(Arc<AtomicBool>);

impl Dependency {
    async fn call(&self) {
        if !self.0.load(SeqCst) {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    fn fix(&self) {
        self.0.store(true, SeqCst);
    }
}

fn ids(count: u64) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("m-{n}"))
}

/// Returns the first status that has `billing` and meets the condition.
async fn until<Db: InboxDatabase>(
    admin: &Admin<Db, impl Role>,
    what: &str,
    condition: impl Fn(&Status) -> bool,
) -> Status {
    let found = std::sync::OnceLock::new();
    eventually(what, || async {
        let status = Box::pin(admin.status()).await.unwrap();
        status.consumers.contains_key("billing") && condition(&status) && found.set(status).is_ok()
    })
    .await;
    found.into_inner().unwrap()
}

async fn until_caught_up<Db: InboxDatabase>(admin: &Admin<Db, impl Role>) {
    let status = until(admin, "the backlog is gone", |it| {
        it.consumers["billing"].backlog == Some(0)
    })
    .await;
    assert!(!status.alerts.has(Behind), "{status:?}");
}

#[inbox_handler(consumer = "billing")]
async fn charge_inline(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(dependency): State<Dependency>,
) -> Result<(), HandlerError> {
    dependency.call().await;
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "mail")]
async fn notify(_: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_handler_is_named_as_the_cause_of_a_backlog_in_rabbitmq() {
    let (sandbox, dependency) = (Postgres::fresh(10).await, Dependency::default());
    let queue = TestQueue::new(QueueKind::Classic).await;
    for id in ids(100) {
        queue.publish(order(&id)).await;
    }
    let inbox = sandbox
        .builder()
        .source("orders", queue.source())
        .register(charge_inline::handler())
        .register(notify::handler())
        .state(dependency.clone())
        .concurrency(2)
        .prefetch(4)
        .report_interval(INTERVAL)
        .behind_threshold(THRESHOLD);
    let (running, admin) = (inbox.start().await, sandbox.admin().await);

    let status = until(&admin, "the alerts say how much and why", |status| {
        let parts = [
            "wait in the source `orders`",
            "of work",
            "::charge_inline (",
            "held up by `billing`, which keeps",
        ];
        parts.iter().all(|part| status.alerts.text().contains(part))
    })
    .await;
    let billing = &status.consumers["billing"];
    assert_eq!(billing.state, ConsumerState::Behind);
    assert_eq!(billing.backlog, status.sources["orders"].backlog);
    assert!(billing.median >= Some(Duration::from_millis(300)));
    // One of the two workers is kept free for `mail`, so it does not count.
    until(&admin, "billing's worker is busy", |it| {
        it.consumers["billing"].utilization > Some(0.6)
    })
    .await;
    until_raised(&running.monitor(), AlertKind::Behind).await;
    assert!(running.monitor().health().is_ready());

    dependency.fix();
    sandbox.until_count(100, "ledger").await;
    until_caught_up(&admin).await;
    running.stop().await;
    let (mut booked, mut sent) = (sandbox.ledger().await, Vec::from_iter(ids(100)));
    booked.sort();
    sent.sort();
    assert_eq!(booked, sent);
    sandbox.assert_balanced().await;
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(dependency): State<Dependency>,
    ) -> Result<(), HandlerError> {
        dependency.call().await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stored_consumer_stays_behind_through_a_restart() {
        let (sandbox, dependency) = (Db::fresh(10).await, Dependency::default());
        let inbox = || {
            let inbox = sandbox
                .inbox()
                .register(charge::handler())
                .state(dependency.clone());
            inbox
                .concurrency(1)
                .fast_polls()
                .report_interval(INTERVAL)
                .behind_threshold(THRESHOLD)
        };
        inbox().start().await.stop().await;
        let admin = sandbox.admin().await;
        admin.pause("billing").await.unwrap();
        let running = inbox().start().await;
        ids(100).for_each(|id| sandbox.publish(order(&id)));
        let paused = until(&admin, "all are due", |it| {
            it.consumers["billing"].due == 100
        })
        .await;
        assert_eq!(paused.consumers["billing"].state, ConsumerState::Paused);
        assert!(!paused.alerts.has(Behind));

        admin.resume("billing").await.unwrap();
        let since = |status: &Status| status.alerts.iter().find(|it| it.kind == Behind)?.since;
        let before = until(&admin, "it is behind", |it| since(it).is_some()).await;
        running.stop().await;
        let running = inbox().start().await;
        let after = until(&admin, "the new process has reported", |it| {
            it.processes.len() > before.processes.len() && since(it).is_some()
        })
        .await;
        assert_eq!(since(&after), since(&before));

        dependency.fix();
        sandbox.until_count(100, "ledger").await;
        until_caught_up(&admin).await;
        running.stop().await;
        sandbox.assert_stored_exactly(ids(100)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn healthy_processes_share_one_history_and_are_never_behind() {
        let (sandbox, dependency) = (Db::fresh(20).await, Dependency::default());
        dependency.fix();
        let inbox = |interval: Duration| {
            let inbox = sandbox
                .inbox()
                .register(charge::handler())
                .state(dependency.clone());
            inbox.concurrency(1).fast_polls().report_interval(interval)
        };
        let short_lived = inbox(Duration::from_mins(1)).start().await;
        sandbox.deliver(order("m-0")).await;
        sandbox.until_count(1, "ledger").await;
        short_lived.stop().await;

        let running = [inbox(INTERVAL).start().await, inbox(INTERVAL).start().await];
        let admin = sandbox.admin().await;
        // Each message waits for a report, so this outlasts the delay of the alert.
        for (id, processed) in ids(16).zip(1..).skip(1) {
            sandbox.deliver(order(&id)).await;
            until(&admin, "the message is counted", |status| {
                assert!(!status.alerts.has(Behind), "{status:?}");
                status.consumers["billing"].last_hour().processed == processed
            })
            .await;
        }
        eventually("a merge records the backlog", || async {
            let points = admin.history("billing", Period::Hour).await.unwrap().points;
            points.last().is_some_and(|it| it.backlog == Some(0))
        })
        .await;
        for process in running {
            process.stop().await;
        }

        let points = admin.history("billing", Period::Day).await.unwrap().points;
        assert_eq!(points.iter().map(|it| it.counts.processed).sum::<u64>(), 16);
        assert_eq!(points.iter().map(|it| it.starts).sum::<u64>(), 3);
        assert_eq!(
            sandbox.count("inbox_reports WHERE kind = 'process'").await,
            3
        );
        sandbox.assert_stored_exactly(ids(16)).await;
    }
);
