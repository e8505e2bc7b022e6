//! Workers, steps and `process` share a few sessions, and leave the rest of the pool to the application.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::round_trips::RoundTrips;
use inbox_guarantees::script::{Script, Step};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase as _, bill, eventually, on_each_database,
    order,
};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{
    HandlerError, Inbox, InboxDatabase, MessageId, Outcome, Processor, SourceConfig, State, Steps,
    Tx, inbox_handler,
};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres};
use tokio::sync::Barrier;

const HOUR: Duration = Duration::from_hours(1);

fn ids(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("m-{n}")).collect()
}

async fn process_all<Db: InboxDatabase>(processor: Processor<Db>, ids: Vec<String>) {
    for outcome in join_all(ids.iter().map(|id| processor.process(order(id)))).await {
        assert_eq!(outcome, Ok(Outcome::Processed));
    }
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn meet_in_step(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(meeting): State<Arc<Barrier>>,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        if id.as_str() != "no-call" {
            steps
                .run("meet", |_| async {
                    Ok::<_, String>(meeting.wait().await.is_leader())
                })
                .await?;
        }
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        script.play::<Db>(&id, &mut tx).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_waits_in_a_step_holds_no_session() {
        let sandbox = Db::fresh(2).await;
        let builder = sandbox
            .builder()
            .register(meet_in_step::handler())
            .concurrency(1);
        let builder = builder
            .state(Arc::new(Barrier::new(8)))
            .state(Script::default());
        let inbox = builder.build().await.unwrap();
        process_all(inbox.processor(), ids(8)).await;
        sandbox.assert_stored_exactly(ids(8)).await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_step_result_is_stored_while_transactions_hold_all_other_sessions() {
    let sandbox = Postgres::fresh(3).await;
    let (meeting, may_end) = (Arc::new(Barrier::new(2)), Arc::new(AtomicBool::new(false)));
    let script = Script::default().always("no-call", [Step::Until(Arc::clone(&may_end))]);
    let builder = sandbox
        .builder()
        .register(postgres::meet_in_step::handler());
    let builder = builder.state(Arc::clone(&meeting)).state(script.clone());
    let inbox = builder.concurrency(1).build().await.unwrap();
    let in_step = tokio::spawn(process_all(inbox.processor(), ids(1)));
    sandbox.until_count(1, "inbox_steps").await;
    let in_transaction = tokio::spawn(process_all(inbox.processor(), vec!["no-call".to_owned()]));
    eventually("a transaction is open", || async {
        script.runs("no-call") == 1
    })
    .await;

    meeting.wait().await;
    sandbox
        .until_count(1, "inbox_steps WHERE result IS NOT NULL")
        .await;
    may_end.store(true, SeqCst);
    tokio::try_join!(in_step, in_transaction).unwrap();
    assert_eq!(sandbox.ledger().await, ["no-call", "m-0"]);
}

#[tokio::test]
async fn messages_that_wait_for_a_session_do_not_start_after_a_pause() {
    let sandbox = Postgres::fresh(4).await;
    let may_end = Arc::new(AtomicBool::new(false));
    let script = Script::default().always("no-call", [Step::Until(Arc::clone(&may_end))]);
    let builder = sandbox.inbox().register(postgres::meet_in_step::handler());
    let builder = builder
        .state(Arc::new(Barrier::new(1)))
        .state(script.clone());
    let builder = builder.concurrency(1).calls_in_flight("billing", 8);
    let inbox = builder
        .poll_interval(Duration::from_millis(20))
        .build()
        .await
        .unwrap();
    let (admin, monitor, running) = (
        inbox.admin().as_operator("ada"),
        inbox.monitor(),
        Running::start(inbox),
    );
    sandbox.publish(order("no-call"));
    eventually("a transaction is open", || async {
        script.runs("no-call") == 1
    })
    .await;
    for id in ids(4) {
        sandbox.publish(order(&id));
    }
    eventually("they are delivered", || async {
        sandbox.broker.queue_state("orders").ready == 0
    })
    .await;

    admin.pause("billing").await.unwrap();
    eventually("the pause is noticed", || async {
        monitor.health().alerts.has(AlertKind::Paused)
    })
    .await;
    may_end.store(true, SeqCst);
    eventually("all are settled", || async {
        sandbox.broker.settled().len() >= 5
    })
    .await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ["no-call"]);
}

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(script): State<Script>,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    script.play(&id, tx).await
}

/// Waits for other transactions, and then needs a second connection.
#[inbox_handler(consumer = "billing")]
async fn meet_and_use_pool(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State((meeting, pool)): State<(Arc<Barrier>, PgPool)>,
) -> sqlx::Result<()> {
    if id.as_str().starts_with("m-") {
        meeting.wait().await;
    }
    sqlx::query("SELECT 1").execute(&pool).await?;
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_leave_a_connection_to_the_application_and_dead_sessions_fail_only_one() {
    let sandbox = Postgres::fresh(1).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let pool = PgPoolOptions::new()
        .max_connections(4)
        .connect_lazy_with(options);
    let builder = Inbox::builder(pool.clone()).register(meet_and_use_pool::handler());
    let builder = builder.state((Arc::new(Barrier::new(3)), pool.clone()));
    let inbox = builder.concurrency(3).build().await.unwrap();
    process_all(inbox.processor(), ids(12)).await;

    proxy.cut();
    let _may_fail = inbox.process(order("first")).await;
    assert_eq!(inbox.process(order("second")).await, Ok(Outcome::Processed));
    sandbox.assert_stored_once("second").await;
    pool.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_costs_two_round_trips_and_its_session_is_reset_when_the_inbox_is_dropped() {
    let sandbox = Postgres::fresh(1).await;
    let (direct, trips) = (sandbox.pool.connect_options(), RoundTrips::default());
    let server = format!("{}:{}", direct.get_host(), direct.get_port());
    let tap = trips.tap(server.parse().unwrap()).await;
    let pool = PgPoolOptions::new().connect_lazy_with((*direct).clone().port(tap.address().port()));
    let builder = Inbox::builder(pool.clone()).register(charge::handler());
    let inbox = builder
        .state(Script::default())
        .poll_interval(HOUR)
        .build()
        .await
        .unwrap();
    let until_in_use = async |count| {
        eventually("connections return to the pool", || async {
            pool.num_idle() + count == pool.size() as usize
        })
        .await;
    };
    process_all(inbox.processor(), ids(1)).await;
    until_in_use(1).await;

    let _warm_up = trips.take();
    assert_eq!(inbox.process(order("m-1")).await, Ok(Outcome::Processed));
    let seen = trips.take();
    // BEGIN, the claim and the history; the handler's two statements; the fence and COMMIT. The history and its four
    // planner settings are needed because a caller does not have to flag redeliveries.
    assert_eq!(
        Vec::from_iter(seen.iter().map(|trip| trip.statements)),
        [7, 1, 1, 2],
        "{seen:?}"
    );

    drop(inbox);
    until_in_use(0).await;
    assert!(trips.seen().iter().any(|trip| trip.says("DEALLOCATE")));
    sandbox.assert_stored_exactly(ids(2)).await;
}

#[tokio::test]
async fn a_backlog_and_many_calls_take_turns_on_one_session() {
    let sandbox = Postgres::fresh(1).await;
    let may_end = Arc::new(AtomicBool::new(false));
    let script = Script::default().always("m-0", [Step::Until(Arc::clone(&may_end))]);
    let builder = sandbox
        .inbox_on(sandbox.lazy_pool(2))
        .source("direct", SourceConfig::without_broker())
        .shared_id_space(["direct", "orders"]);
    let builder = builder
        .register(charge::handler())
        .state(script.clone())
        .poll_interval(HOUR);
    let inbox = builder.concurrency(1).prefetch(20).build().await.unwrap();
    let (processor, running) = (inbox.processor(), Running::start(inbox));
    process_all(processor.clone(), vec!["warm-up".to_owned()]).await;
    for id in ids(20) {
        sandbox.publish(order(&id));
    }
    eventually("the worker is busy", || async { script.runs("m-0") == 1 }).await;
    let calls = tokio::spawn(process_all(
        processor,
        (0..20).map(|n| format!("call-{n}")).collect(),
    ));
    may_end.store(true, SeqCst);
    calls.await.unwrap();
    sandbox.until_acked().await;
    running.stop().await;

    let ledger = sandbox.ledger().await;
    let early_calls = ledger[..20].iter().filter(|id| id.starts_with("call"));
    assert!((5..15).contains(&early_calls.count()), "{ledger:?}");
    assert_eq!(ledger.len(), 41);
}

mod slow {
    use sqlx::Sqlite;

    use super::*;

    #[inbox_handler(consumer = "billing")]
    async fn dawdle(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> sqlx::Result<()> {
        bill!(Sqlite, order, id, tx);
        tokio::time::sleep(Duration::from_millis(500)).await;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_application_can_write_to_sqlite_during_a_backlog() {
        let sandbox = Sqlite::fresh(4).await;
        for id in ids(100) {
            sandbox.publish(order(&id));
        }
        let running = sandbox.inbox().register(dawdle::handler()).start().await;
        // Requests arrive ten times a second, so many of them wait for each pause.
        let pool = sandbox.another_pool(60).await;
        let mut writes = tokio::task::JoinSet::new();
        for _ in 0..150 {
            let write = sqlx::query("UPDATE accounts SET balance = balance + 1 WHERE id = 'acc-2'");
            let pool = pool.clone();
            writes.spawn(async move { write.execute(&pool).await.unwrap() });
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        writes.join_all().await;
        running.stop().await;
        assert_eq!(sandbox.balance("acc-2").await, 150);
        assert!(sandbox.ledger_total().await > 5);
        assert!(sandbox.ledger_total().await < 100);
    }
}
