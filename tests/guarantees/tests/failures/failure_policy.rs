//! Regression tests for the failure policy: a message is never lost or applied twice, never loops, and never blocks
//! other messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_guarantees::dispatch::{Serve as _, Shared, assert_runs, in_one_transaction};
use inbox_guarantees::outage::{Hosted, OwnDatabase};
use inbox_guarantees::proxy::{AtCommit, Proxied as _};
use inbox_guarantees::script::{Script, ScriptDatabase, Stage, Step, run};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, all_acked, bill, eventually,
    on_each_database_tiered, order, workers,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{Admin, Filter};
use inbox_runtime::brokers::memory::{LostAck, MemoryBroker};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::monitor::Condition;
use inbox_runtime::schema::Tables;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, State, Tx, inbox_handler,
};
use sqlx::Postgres;

fn other(id: &str, amount: u32) -> Envelope {
    Envelope::new(format!(r#"{{"account":"acc-1","amount":{amount}}}"#))
        .id(id)
        .message_type("OrderPlaced")
}

/// Returns an inbox on a broker without delays, so failed messages are parked immediately.
fn parking<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    script: &Script,
    handler: impl Handler<Db = Db>,
) -> InboxBuilder<Db> {
    sandbox
        .inbox_with(Capabilities::new())
        .serve(handler)
        .state(script.clone())
        .concurrency(workers::<Db>(2))
        .prefetch(16)
        .fast_polls()
        .retry(
            parks_at_once()
                .first_delay(Duration::from_millis(50))
                .max_delay(Duration::from_millis(100)),
        )
}

/// State shared by two processes that handle the same message.
struct Copies<Db: TestDatabase> {
    runs: Arc<AtomicUsize>,
    go: Arc<tokio::sync::Semaphore>,
    pool: sqlx::Pool<Db>,
}

const COUNTED: &str = "SELECT concat(message_id, ' ', attempts, '+', starts) FROM inbox_attempts";

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 3)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    /// One failure, then a dead letter.
    #[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 1)]
    pub(super) async fn charge_once(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    /// A different payload with a parked message's id must not be dropped silently.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_collision_with_a_parked_message_is_dead_lettered() {
        let sandbox = Db::fresh(6).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler())
            .retry(
                parks_at_once()
                    .first_delay(Duration::from_secs(2))
                    .max_delay(Duration::from_secs(2)),
            )
            .start()
            .await;
        sandbox.publish(order("m-1"));
        sandbox.until_count(1, "inbox_messages").await;
        sandbox.until_acked().await;
        sandbox
            .broker
            .publish_redelivered("orders", other("m-1", 7));
        sandbox.until_acked().await;
        eventually("the second try", || async {
            sandbox.ledger_rows("m-1").await == 1
        })
        .await;
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        assert_eq!(sandbox.balance("acc-1").await, 100);
        assert_eq!(
            sandbox.dead_letters().await,
            ["collision"],
            "the other message is gone without a trace"
        );
    }

    /// The first run fails while a copy in another process waits for the claim. The copy continues at about the time
    /// that the failure is counted.
    #[inbox_handler(consumer = "billing", timeout = "50s", max_attempts = 3)]
    async fn fail_before_a_copy(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(copies): State<Arc<Copies<Db>>>,
    ) -> Result<(), HandlerError> {
        let is_first = copies.runs.fetch_add(1, Ordering::SeqCst) == 0;
        bill!(Db, order, id, tx);
        if is_first {
            let _ = copies.go.acquire().await.unwrap();
            return Err("the first one fails".into());
        }
        let deadline = tokio::time::Instant::now() + Duration::from_secs(1);
        while tokio::time::Instant::now() < deadline
            && Db::number(&copies.pool, "SELECT count(*) FROM inbox_attempts").await == 0
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// The process that succeeded never saw the failure, so the process that counted it must delete it.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_failure_that_is_counted_while_a_copy_is_processed_elsewhere_is_forgotten() {
        let sandbox = Db::fresh(10).await;
        let copies = Arc::new(Copies {
            runs: Arc::default(),
            go: Arc::new(tokio::sync::Semaphore::new(0)),
            pool: sandbox.another_pool(2).await,
        });
        let mut running = Vec::new();
        let brokers = [MemoryBroker::new(), MemoryBroker::new()];
        let claims = Arc::new(AtomicUsize::new(0));
        for broker in &brokers {
            let seen = Arc::clone(&claims);
            let inbox = Inbox::builder(sandbox.another_pool(6).await)
                .source(
                    "orders",
                    broker
                        .queue("orders")
                        .with_capabilities(Capabilities::new()),
                )
                .serve(fail_before_a_copy::handler())
                .state(copies.clone())
                .concurrency(1)
                .retry(RetryPolicy::default().first_delay(Duration::from_millis(50)))
                .on_fail_point(move |step, _| {
                    if step == FailPoint::BeforeClaim {
                        seen.fetch_add(1, Ordering::SeqCst);
                    }
                });
            let started = inbox.start().await;
            started.until_ready().await;
            running.push(started);
        }
        brokers[0].publish("orders", order("m-1"));
        eventually("the first run", || async {
            copies.runs.load(Ordering::SeqCst) == 1
        })
        .await;
        brokers[1].publish("orders", order("m-1"));
        eventually("the copy is at its claim", || async {
            claims.load(Ordering::SeqCst) == 2
        })
        .await;
        Db::until_one_waits(&sandbox.pool).await;
        copies.go.add_permits(1);
        for broker in &brokers {
            all_acked(broker).await;
        }
        for running in running {
            running.stop().await;
        }
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(
            sandbox.texts(COUNTED).await,
            [""; 0],
            "counted against a message that was processed"
        );
    }

    /// An operator forgets the dead letter, and with it the count, between the recorded start and the claim. That must
    /// neither cause endless panics nor dead-letter the message.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_discard_between_the_counted_start_and_the_claim_leaves_a_message_that_is_processed()
    {
        let sandbox = Db::fresh(6).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let letters = sandbox.admin().await.dead_letters();
        let discarded = Arc::new(AtomicBool::new(false));
        let done = Arc::clone(&discarded);
        let pool = sandbox.pool.clone();
        let stage = Stage::start(
            &sandbox.pool,
            script,
            charge_once::handler(),
            move |builder| {
                builder.on_fail_point(move |step, id| {
                    if step != FailPoint::BeforeClaim || id != "m-1" || done.load(Ordering::SeqCst)
                    {
                        return;
                    }
                    tokio::task::block_in_place(|| {
                        tokio::runtime::Handle::current().block_on(async {
                            let page = letters.list(&Filter::new()).await.unwrap();
                            if let Some(entry) = page.entries.first() {
                                let before = Db::texts(&pool, COUNTED).await;
                                letters.forget(entry.id).await.unwrap();
                                eprintln!("{before:?} {:?}", Db::texts(&pool, COUNTED).await);
                                done.store(true, Ordering::SeqCst);
                            }
                        })
                    });
                })
            },
        )
        .await;
        stage
            .broker
            .lose_ack("orders", "m-1", 1, LostAck::Disconnect);
        stage.publish("m-1");
        eventually("the discard", || async { discarded.load(Ordering::SeqCst) }).await;
        eventually("it is processed", || async {
            sandbox.ledger_rows("m-1").await > 0
        })
        .await;
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
        stage.stop().await;
    }

    /// Fails until its dependency is available.
    #[inbox_handler(consumer = "billing", max_attempts = 3)]
    async fn relies(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(downstream): State<Arc<AtomicBool>>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        if downstream.load(Ordering::SeqCst) {
            Ok(())
        } else {
            Err("downstream is unavailable".into())
        }
    }

    /// Messages that an open circuit breaker held back must be retried once the handler is fixed.
    #[tokio::test(flavor = "multi_thread")]
    async fn messages_held_by_an_open_breaker_are_retried_once_the_handler_is_fixed() {
        const ALL: usize = 12;
        let sandbox = Db::fresh(6).await;
        let downstream = Arc::new(AtomicBool::new(false));
        let running = parking(&sandbox, &Script::default(), relies::handler())
            .state(Arc::clone(&downstream))
            .circuit_breaker(inbox_runtime::config::CircuitBreaker::default().failure_threshold(2))
            .start()
            .await;
        for number in 0..ALL {
            sandbox.publish(order(&format!("m-{number}")));
        }
        sandbox.until_acked().await;
        // Leaves time for the remaining messages to be tried at least three times.
        eventually("two are dead", || async {
            sandbox.dead_letters().await.len() >= 2
        })
        .await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        downstream.store(true, Ordering::SeqCst);
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        let dead = sandbox.dead_letters().await.len();
        // Each of the two workers may add one more dead letter.
        assert!(
            dead <= 4,
            "{dead} of {ALL} are dead letters; {:?}",
            sandbox.dead_letter_texts().await
        );
        assert_eq!(sandbox.ledger_total().await, (ALL - dead) as i64);
    }

    #[inbox_handler(consumer = "billing", max_attempts = 3)]
    async fn asks_for_ever(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await?;
        match id.as_str() {
            "max" => Err(HandlerError::retry_after(Duration::MAX, "never again")),
            "aeon" => Err(HandlerError::retry_after(
                Duration::from_secs(60 * 60 * 24 * 365 * 10_000),
                "in 10,000 years",
            )),
            _ => Ok(()),
        }
    }

    /// The delay overflows the time types of the database or the process.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_delay_that_overflows_still_delays_the_message() {
        let waits = async |id: &str, is_parked: bool| {
            let sandbox = Db::fresh(6).await;
            let script = Script::default();
            let source = sandbox.broker.queue("orders");
            let source = if is_parked {
                source.with_capabilities(Capabilities::new())
            } else {
                source.with_capabilities(Capabilities::new().max_delay(Duration::MAX))
            };
            let running = sandbox
                .builder()
                .source("orders", source)
                .serve(asks_for_ever::handler())
                .state(script.clone())
                .concurrency(1)
                .retry(parks_at_once())
                .fast_polls()
                .start()
                .await;
            sandbox.publish(order(id));
            sandbox.publish(order("m-2"));
            eventually("the neighbor", || async {
                sandbox.ledger_rows("m-2").await == 1
            })
            .await;
            // Longer than the first backoff after an error, such as a time that the database rejects.
            tokio::time::sleep(Duration::from_secs(3)).await;
            running.stop().await;
            let dead = sandbox.dead_letter_texts().await;
            assert_runs(
                script.runs(id),
                1,
                &format!("{id}/{is_parked}: it asked for more time than that; dead: {dead:?}"),
            );
        };
        tokio::join!(waits("aeon", true), waits("max", true), waits("max", false));
    }

    /// `bad..` messages always fail with an error from another database.
    #[inbox_handler(consumer = "billing", max_attempts = 3)]
    async fn depends(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await?;
        if id.as_str().starts_with("bad") {
            // Simulates a timeout of another pool.
            return Err(sqlx::Error::PoolTimedOut.into());
        }
        Ok(())
    }

    /// An outage of another database counts as the handler's failure, so its messages cannot fill the prefetch forever.
    #[tokio::test(flavor = "multi_thread")]
    async fn messages_that_need_an_unavailable_second_database_do_not_block_others() {
        let sandbox = Db::fresh(6).await;
        let script = Script::default();
        let running = parking(&sandbox, &script, depends::handler())
            .prefetch(4)
            .start()
            .await;
        for number in 0..6 {
            sandbox.publish(order(&format!("bad-{number}")));
        }
        sandbox.publish(order("good"));
        eventually("it is processed", || async {
            sandbox.ledger_rows("good").await > 0
        })
        .await;
        running.stop().await;
        assert_eq!(sandbox.ledger_rows("good").await, 1);
    }

    #[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 3)]
    async fn chaotic(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(calm): State<Arc<AtomicBool>>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        if calm.load(Ordering::SeqCst) {
            return Ok(());
        }
        match fastrand::u32(0..100) {
            0..30 => Err("out of stock".into()),
            30..35 => panic!("index out of bounds"),
            35..45 => Err(HandlerError::reject("never")),
            45..60 => {
                tokio::time::sleep(Duration::from_millis(fastrand::u64(100..700))).await;
                if fastrand::bool() {
                    Ok(())
                } else {
                    Err("too late".into())
                }
            }
            _ => Ok(()),
        }
    }

    #[inbox_handler(consumer = "shipping", on = "Shipped")]
    async fn ship(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    /// A replayed message is leased by an instance that ignores its type.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replayed_message_is_not_dropped_by_an_instance_that_ignores_its_type() {
        let sandbox = Db::fresh(6).await;
        // The service that lacks the handler.
        let builder = || sandbox.builder().fast_polls().concurrency(1);
        let running = builder()
            .source("orders", sandbox.broker.queue("orders"))
            .serve(ship::handler())
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["unknown_type"]);
        // Another service on the same tables, which ignores this type on its own source.
        let running = builder()
            .source("shipments", sandbox.broker.queue("shipments"))
            .serve(ship::handler())
            .ignore(["OrderPlaced"])
            .start()
            .await;
        let letters = sandbox.admin().await.dead_letters();
        let id = letters.list(&Filter::new()).await.unwrap().entries[0].id;
        letters.replay(id).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let open = letters.count(&Filter::new()).await.unwrap();
        let waits = sandbox.count("inbox_messages").await;
        running.stop().await;
        assert!(
            open == 1 || waits == 1,
            "the replayed message is gone: neither waiting nor an open dead letter"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_entry_that_is_opened_again_meanwhile_is_not_discarded() {
        discard_races(charge_once::handler()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_remaining_entry_still_blocks_the_id_when_another_is_discarded() {
        keeps_beside(charge_once::handler()).await;
    }

    /// A statement that always exceeds a resource limit is the message's fault, not the server's.
    #[tokio::test(flavor = "multi_thread")]
    async fn exceeding_a_database_resource_limit_counts_as_an_attempt() {
        let sandbox = Db::fresh(6).await;
        let script = Script::default().always("m-1", [run(Db::ASKS_TOO_MUCH)]);
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| builder).await;
        stage.publish("m-1");
        eventually("four runs", || async {
            stage.script.runs("m-1") >= 4 || !sandbox.dead_letters().await.is_empty()
        })
        .await;
        let counted = sandbox.attempts("m-1").await;
        let dead = sandbox.dead_letters().await;
        stage.stop().await;
        assert_eq!(
            dead,
            ["attempts_exhausted"],
            "only {counted} of at least 4 runs were counted"
        );
    }

    /// A failure to park a message does not count as another attempt.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_failure_to_park_a_message_does_not_use_up_its_attempts() {
        let sandbox = Db::fresh(6).await;
        sandbox.run(Db::REFUSE_PARKING).await;
        let script = Script::default().always("m-1", [Step::Fail("come back in an hour")]);
        let hour = Duration::from_secs(3600);
        let builder = sandbox
            .inbox_with(Capabilities::new())
            .serve(charge::handler())
            .state(script.clone())
            .concurrency(1)
            .retry(parks_at_once().first_delay(hour).max_delay(hour));
        let running = builder.start().await;
        let monitor = running.monitor();
        sandbox.publish(order("m-1"));
        eventually("parking fails more often than max_attempts", || async {
            monitor.total().infrastructure > 3
        })
        .await;
        sandbox.run(Db::ALLOW_PARKING).await;
        sandbox.until_acked().await;
        let (waits, dead, runs) = (
            sandbox.count("inbox_messages").await,
            sandbox.dead_letters().await,
            script.runs("m-1"),
        );
        running.stop().await;
        assert_eq!(
            (waits, dead.len()),
            (1, 0),
            "within seconds it was run {runs} times, and is {dead:?}, with a delay of an hour between two tries"
        );
    }

    mod slow {
        use super::*;

        /// A message is never both dead-lettered and claimed, and in the end each message is processed once.
        #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
        async fn a_message_is_never_both_dead_lettered_and_processed_under_random_faults() {
            const MANY: usize = 60;
            let sandbox = Db::fresh(12).await;
            let calm = Arc::new(AtomicBool::new(false));
            let mut inboxes = Vec::new();
            for number in 0..2 {
                let pool = sandbox.another_pool(6).await;
                let inbox = Inbox::builder(pool)
                    .source(
                        "orders",
                        sandbox
                            .broker
                            .queue("orders")
                            .with_capabilities(Capabilities::new()),
                    )
                    .serve(chaotic::handler().messages_per_transaction(if number == 0 {
                        1
                    } else {
                        8
                    }))
                    .state(Arc::clone(&calm))
                    .concurrency(workers::<Db>(3))
                    .prefetch(16)
                    .claim_timeout(Duration::from_millis(300))
                    .lease(Duration::from_secs(1))
                    .fast_polls()
                    .retry(
                        parks_at_once()
                            .first_delay(Duration::from_millis(30))
                            .max_delay(Duration::from_millis(120)),
                    );
                inboxes.push(inbox.start().await);
            }
            let operators: Vec<_> = (0..2)
                .map(|number| {
                    let (pool, calm) = (sandbox.pool.clone(), Arc::clone(&calm));
                    tokio::spawn(async move {
                        let letters = Admin::open(pool, &Tables::default())
                            .await
                            .unwrap()
                            .as_operator(&format!("ada-{number}"))
                            .dead_letters();
                        while !calm.load(Ordering::SeqCst) {
                            let _ = letters
                                .replay_all(&Filter::new().all_consumers(), |_| {})
                                .await;
                            tokio::time::sleep(Duration::from_millis(fastrand::u64(5..60))).await;
                        }
                    })
                })
                .collect();
            let sampler = {
                let (pool, calm) = (sandbox.pool.clone(), Arc::clone(&calm));
                tokio::spawn(async move {
                    let mut found = (0, 0, 0);
                    while !calm.load(Ordering::SeqCst) {
                        found.0 += Db::number(&pool, "SELECT count(*) FROM inbox_processed_messages c JOIN inbox_dead_letters d \
                            ON d.message_id = c.message_id AND d.consumer_name = c.consumer_name \
                            WHERE d.status IN ('open', 'discarded')").await;
                        found.1 += Db::number(&pool, "SELECT count(*) FROM inbox_processed_messages c JOIN inbox_messages m \
                            ON m.message_id = c.message_id AND m.consumer_name = c.consumer_name WHERE m.status = 'pending'").await;
                        found.2 += Db::number(
                            &pool,
                            "SELECT count(*) FROM inbox_dead_letters d JOIN inbox_messages m \
                            ON m.message_id = d.message_id AND m.consumer_name = d.consumer_name \
                                WHERE m.status = 'pending' AND d.status IN ('open', 'discarded')",
                        )
                        .await;
                    }
                    found
                })
            };
            for round in 0..3 {
                for number in 0..MANY {
                    // A producer's copy could be processed while the original is a dead letter.
                    let message = order(&format!("m-{number}"));
                    if number % 3 == 0 {
                        sandbox
                            .broker
                            .publish_redelivered("orders", message.clone());
                    } else if round == 0 {
                        sandbox.publish(message);
                        continue;
                    }
                    sandbox.broker.publish_redelivered("orders", message);
                }
                tokio::time::sleep(Duration::from_secs(4)).await;
                if round == 1 {
                    sandbox.broker.disconnect("orders");
                }
            }
            calm.store(true, Ordering::SeqCst);
            let found = sampler.await.unwrap();
            for operator in operators {
                operator.await.unwrap();
            }
            sandbox.until_acked().await;
            let letters = sandbox.admin().await.dead_letters();
            eventually("nothing waits or is dead", || async {
                let _ = letters
                    .replay_all(&Filter::new().all_consumers(), |_| {})
                    .await;
                sandbox.count("inbox_messages").await == 0
                    && letters.count(&Filter::new()).await.unwrap() == 0
            })
            .await;
            for running in inboxes {
                running.stop().await;
            }
            for number in 0..MANY {
                sandbox.assert_stored_once(&format!("m-{number}")).await;
            }
            // The other two overlaps can occur briefly, if a lease expires while its message is running. The message is
            // then delivered again, and is a duplicate or already dead-lettered.
            assert_eq!(found.0, 0, "both processed and dead: {found:?}");
        }
    }
);

#[inbox_handler(consumer = "billing", timeout = "5m")]
async fn charge_patiently(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(script): State<Script>,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    script.play(&id, tx).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unavailable_database_is_not_reported_healthy_when_the_intake_is_full() {
    let database = OwnDatabase::<Postgres>::behind_a_proxy(6).await;
    let broker = MemoryBroker::new();
    let released = Arc::new(AtomicBool::new(false));
    let script = Script::default().first(
        "m-1",
        [
            vec![Step::Fail("not today")],
            vec![Step::Until(Arc::clone(&released))],
        ],
    );
    let running = Inbox::builder(database.pool(4))
        .source(
            "orders",
            broker
                .queue("orders")
                .with_capabilities(Capabilities::new()),
        )
        .serve(charge_patiently::handler())
        .state(script.clone())
        .concurrency(1)
        .prefetch(*in_one_transaction().end())
        .fast_polls()
        .lease(Duration::from_mins(10))
        .retry(parks_at_once().first_delay(Duration::from_millis(50)))
        .start()
        .await;
    let monitor = running.monitor();
    broker.publish("orders", order("m-1"));
    eventually("the parked run", || async { script.runs("m-1") == 2 }).await;
    database.stop_at_once();
    eventually("the outage is noticed", || async {
        monitor.health().database != Condition::Up
    })
    .await;
    let mut up = 0;
    for _ in 0..20 {
        up += usize::from(monitor.health().database == Condition::Up);
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    database.again();
    released.store(true, Ordering::SeqCst);
    eventually("the end", || async {
        database.sandbox.ledger_rows("m-1").await == 1
    })
    .await;
    running.stop().await;
    assert_eq!(up, 0, "of 20 health checks missed the outage");
}

/// A recorded start is removed, but the response to that commit is lost.
mod on_mysql {
    use super::mysql::charge;
    use super::*;
    use sqlx::Executor as _;
    use sqlx::MySql;
    use sqlx::mysql::MySqlPoolOptions;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_start_cleared_without_a_response_does_not_block_the_message() {
        let sandbox = MySql::fresh(6).await;
        let (proxy, options) = MySql::proxy_to(&sandbox).await;
        let proxy = Arc::new(proxy);
        let pool = MySqlPoolOptions::new()
            .max_connections(4)
            .acquire_timeout(Duration::from_secs(2))
            .connect_lazy_with(options);
        // Another process holds the claim.
        let mut elsewhere = sandbox.pool.begin().await.unwrap();
        elsewhere.execute("INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing')").await.unwrap();
        let seen = AtomicUsize::new(0);
        let striking = Arc::clone(&proxy);
        let stage = Stage::start(
            &pool,
            Script::default(),
            charge::handler(),
            move |builder| {
                builder
                    .claim_timeout(Duration::from_secs(1))
                    .on_fail_point(move |step, _| {
                        if step == FailPoint::BeforeClaim
                            && seen.fetch_add(1, Ordering::SeqCst) == 0
                        {
                            striking.at_commits(&[AtCommit::CutAfter]);
                        }
                    })
            },
        )
        .await;
        // Only the start of a redelivery is recorded.
        stage.broker.publish_redelivered("orders", order("m-1"));
        eventually("the cut", || async { proxy.struck() == 1 }).await;
        elsewhere.rollback().await.unwrap();
        eventually("it is processed", || async {
            sandbox.ledger_rows("m-1").await > 0
        })
        .await;
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
        stage.stop().await;
    }
}

/// A message that runs exclusively would block all others while it waits for its claim. SQLite is excluded, because
/// there any open claim blocks all writers.
trait Elsewhere: TestDatabase {
    fn hold(
        pool: &sqlx::Pool<Self>,
    ) -> impl Future<Output = sqlx::Transaction<'static, Self>> + Send;
}

macro_rules! elsewhere {
    ($db:ty) => {
        impl Elsewhere for $db {
            async fn hold(pool: &sqlx::Pool<Self>) -> sqlx::Transaction<'static, Self> {
                let mut tx = pool.begin().await.unwrap();
                for sql in [
                    "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing')",
                ] {
                    sqlx::query(sql).execute(&mut *tx).await.unwrap();
                }
                tx
            }
        }
    };
}
elsewhere!(sqlx::Postgres);
elsewhere!(sqlx::MySql);

async fn neighbors_go_on<H: Handler>(handler: H)
where
    H::Db: Elsewhere + ScriptDatabase,
{
    let sandbox = H::Db::fresh(10).await;
    let elsewhere = H::Db::hold(&sandbox.pool).await;
    // The start that the claim's holder recorded.
    let sql = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, starts, last_failure) \
               VALUES ('m-1', 'billing', 0, 3, '')";
    sandbox.run(sql).await;
    let tries = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&tries);
    let running = sandbox
        .inbox()
        .serve(handler)
        .state(Script::default())
        .concurrency(4)
        .claim_timeout(Duration::from_mins(10))
        .on_fail_point(move |step, id| {
            if step == FailPoint::BeforeClaim && id == "m-1" {
                seen.fetch_add(1, Ordering::SeqCst);
            }
        })
        .start()
        .await;
    // Only a redelivery runs exclusively.
    sandbox.broker.publish_redelivered("orders", order("m-1"));
    eventually("its claim", || async { tries.load(Ordering::SeqCst) > 0 }).await;
    for number in 2..6 {
        sandbox.publish(order(&format!("m-{number}")));
    }
    sandbox.until_count(4, "ledger").await;
    drop(elsewhere);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_one_claim_does_not_block_other_messages_on_postgres() {
    neighbors_go_on(postgres::charge::handler()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_one_claim_does_not_block_other_messages_on_mysql() {
    neighbors_go_on(mysql::charge::handler()).await;
}

/// A replay fails permanently while an operator discards its dead letter. The reopened entry must survive, or the
/// message would be lost.
trait Locks: TestDatabase {
    fn reopen(
        pool: &sqlx::Pool<Self>,
    ) -> impl Future<Output = sqlx::Transaction<'static, Self>> + Send;
    fn commit(tx: sqlx::Transaction<'static, Self>) -> impl Future<Output = ()> + Send;
}

macro_rules! locks {
    ($db:ty) => {
        impl Locks for $db {
            async fn reopen(pool: &sqlx::Pool<Self>) -> sqlx::Transaction<'static, Self> {
                let mut tx = pool.begin().await.unwrap();
                sqlx::query("UPDATE inbox_dead_letters SET status = 'open', replayed_at = NULL")
                    .execute(&mut *tx)
                    .await
                    .unwrap();
                tx
            }
            async fn commit(tx: sqlx::Transaction<'static, Self>) {
                tx.commit().await.unwrap();
            }
        }
    };
}
locks!(sqlx::Postgres);
locks!(sqlx::MySql);
locks!(sqlx::Sqlite);

async fn discard_races<H: Handler>(handler: H)
where
    H::Db: Locks + ScriptDatabase,
{
    let sandbox = H::Db::fresh(10).await;
    let script = Script::default().always("m-1", [Step::Fail("never")]);
    let stage = Stage::start(&sandbox.pool, script, handler, |builder| builder).await;
    stage.deliver("m-1").await;
    stage.stop().await;
    let letters = sandbox.admin().await.dead_letters();
    let id = letters.list(&Filter::new()).await.unwrap().entries[0].id;
    // Simulates a replay that was queued and leased.
    sandbox
        .run(&format!(
            "UPDATE inbox_dead_letters SET status = 'replayed', replayed_at = {}",
            H::Db::in_seconds(0)
        ))
        .await;
    // Reopens the dead letter, as the failed replay would.
    let failing = H::Db::reopen(&sandbox.pool).await;
    let discarding = tokio::spawn(async move { letters.discard(id).await });
    H::Db::until_one_waits(&sandbox.pool).await;
    H::Db::commit(failing).await;
    let discarded = discarding.await.unwrap();
    assert_eq!(
        sandbox.dead_letters().await.len(),
        1,
        "the message is gone; the discard returned {discarded:?}"
    );
}

/// After an outage, a parked message is retried immediately, without waiting for its lease to expire. SQLite is
/// excluded, because a handler with an open file can still commit.
async fn sooner_than_the_lease<H: Handler>(handler: H)
where
    H::Db: Hosted,
{
    let database = OwnDatabase::<H::Db>::behind_a_proxy(6).await;
    let sandbox = &database.sandbox;
    let released = Arc::new(AtomicBool::new(false));
    let script = Script::default().first(
        "m-1",
        [
            vec![Step::Fail("not today")],
            vec![Step::Until(Arc::clone(&released))],
            Vec::new(),
        ],
    );
    let running = Inbox::builder(database.pool(4))
        .source(
            "orders",
            sandbox
                .broker
                .queue("orders")
                .with_capabilities(Capabilities::new()),
        )
        .serve(handler)
        .state(script.clone())
        .concurrency(1)
        .lease(Duration::from_mins(10))
        .fast_polls()
        .retry(parks_at_once().first_delay(Duration::from_millis(50)))
        .start()
        .await;
    let monitor = running.monitor();
    sandbox.publish(order("m-1"));
    eventually("the parked run", || async { script.runs("m-1") == 2 }).await;
    database.stop_at_once();
    released.store(true, Ordering::SeqCst);
    eventually("several failed statements", || async {
        matches!(
            monitor.health().database,
            Condition::Down { failures: 3.., .. }
        )
    })
    .await;

    database.again();
    eventually("it is processed", || async {
        sandbox.ledger_rows("m-1").await > 0
    })
    .await;
    running.stop().await;
    assert_eq!(sandbox.ledger_rows("m-1").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parked_message_does_not_wait_for_the_end_of_its_lease_after_an_outage_on_postgres() {
    sooner_than_the_lease(postgres::charge::handler()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parked_message_does_not_wait_for_the_end_of_its_lease_after_an_outage_on_mysql() {
    sooner_than_the_lease(mysql::charge::handler()).await;
}

/// Database-specific ways to make statements fail.
trait Refusing: TestDatabase {
    /// A statement that always exceeds a resource limit.
    const ASKS_TOO_MUCH: &str;

    /// Makes parking fail, with a retryable error if the database lets a trigger raise one.
    const REFUSE_PARKING: &str;

    /// Undoes `REFUSE_PARKING`.
    const ALLOW_PARKING: &str = "DROP TRIGGER refuse";
}

impl Refusing for sqlx::Postgres {
    // temp_file_limit
    const ASKS_TOO_MUCH: &str = "DO $$ BEGIN RAISE EXCEPTION 'temporary file size exceeds temp_file_limit' \
        USING ERRCODE = '53400'; END $$";
    const REFUSE_PARKING: &str = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
        RAISE deadlock_detected; END $$; \
        CREATE TRIGGER refuse BEFORE INSERT ON inbox_messages FOR EACH ROW EXECUTE FUNCTION refuse()";
    const ALLOW_PARKING: &str = "DROP TRIGGER refuse ON inbox_messages";
}

impl Refusing for sqlx::MySql {
    // sort_buffer_size
    const ASKS_TOO_MUCH: &str =
        "SIGNAL SQLSTATE 'HY001' SET MYSQL_ERRNO = 1038, MESSAGE_TEXT = 'Out of sort memory'";
    const REFUSE_PARKING: &str = "CREATE TRIGGER refuse BEFORE INSERT ON inbox_messages FOR EACH ROW \
        SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213";
}

impl Refusing for sqlx::Sqlite {
    // SQLITE_LIMIT_LENGTH
    const ASKS_TOO_MUCH: &str = "SELECT zeroblob(2000000000)";
    const REFUSE_PARKING: &str = "CREATE TRIGGER refuse BEFORE INSERT ON inbox_messages BEGIN \
        SELECT RAISE(ABORT, 'not now'); END";
}

/// An open dead letter blocks a redelivery among messages that share a transaction, even if no attempts are recorded.
async fn blocked_without_a_count<H: Handler>(handler: H, again: H)
where
    H::Db: ScriptDatabase + TestDatabase,
{
    let sandbox = H::Db::fresh(6).await;
    let script = Script::default().once("m-1", [Step::Fail("not today")]);
    let stage = Stage::start(&sandbox.pool, script, handler, |builder| builder).await;
    stage.deliver("m-1").await;
    stage.stop().await;
    // Simulates a purge of the attempts.
    sandbox.run("DELETE FROM inbox_attempts").await;
    sandbox.broker.publish_redelivered("orders", order("m-1"));
    for number in 2..6 {
        sandbox.publish(order(&format!("m-{number}")));
    }
    let running = sandbox
        .inbox()
        .register(Shared(again))
        .state(Script::default())
        .concurrency(1)
        .start()
        .await;
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(
        sandbox.ledger_rows("m-1").await,
        0,
        "a dead-lettered message ran in a shared transaction"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_without_a_count_blocks_a_redelivery_on_postgres() {
    blocked_without_a_count(
        postgres::charge_once::handler(),
        postgres::charge_once::handler(),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_without_a_count_blocks_a_redelivery_on_mysql() {
    blocked_without_a_count(mysql::charge_once::handler(), mysql::charge_once::handler()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_without_a_count_blocks_a_redelivery_on_sqlite() {
    blocked_without_a_count(
        sqlite::charge_once::handler(),
        sqlite::charge_once::handler(),
    )
    .await;
}

/// While an operator discards a dead letter, another message with the same id is dead-lettered. The new entry must then
/// block the id.
trait Beside: TestDatabase {
    fn keep_beside(
        pool: &sqlx::Pool<Self>,
    ) -> impl Future<Output = sqlx::Transaction<'static, Self>> + Send;
    fn end(tx: sqlx::Transaction<'static, Self>) -> impl Future<Output = ()> + Send;
}

macro_rules! beside {
    ($db:ty) => {
        impl Beside for $db {
            /// Dead-letters a second message as the pipeline does, up to withdrawing the claim.
            async fn keep_beside(pool: &sqlx::Pool<Self>) -> sqlx::Transaction<'static, Self> {
                let mut tx = pool.begin().await.unwrap();
                for sql in [
                    "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing')",
                    "INSERT INTO inbox_dead_letters (entry_key, source, consumer_name, message_id, message_type, handler, reason, \
                     failure, attempts, headers, payload) VALUES ('another', 'orders', 'billing', 'm-1', 'OrderPlaced', 'charge', \
                     'blocked', 'another payload', 1, '{}', 'x')",
                ] {
                    sqlx::query(sql).execute(&mut *tx).await.unwrap();
                }
                tx
            }
            async fn end(mut tx: sqlx::Transaction<'static, Self>) {
                sqlx::query("DELETE FROM inbox_processed_messages").execute(&mut *tx).await.unwrap();
                tx.commit().await.unwrap();
            }
        }
    };
}
beside!(sqlx::Postgres);
beside!(sqlx::MySql);
beside!(sqlx::Sqlite);

/// A message with a claim was processed, regardless of its recorded attempts.
async fn counted_and_processed<H: Handler>(handler: impl Fn() -> H)
where
    H::Db: TestDatabase + ScriptDatabase,
{
    let sandbox = H::Db::fresh(6).await;
    let stage = Stage::start(&sandbox.pool, Script::default(), handler(), |builder| {
        builder
    })
    .await;
    stage.deliver("m-1").await;
    // Simulates a start that was recorded while a copy committed.
    let sql = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, starts, last_failure) \
         VALUES ('m-1', 'billing', 3, 2, '')";
    sandbox.run(sql).await;
    stage.deliver("m-1").await;
    stage.stop().await;
    for number in 1..6 {
        sandbox.publish(order(&format!("m-{number}")));
    }
    let running = sandbox
        .inbox()
        .register(Shared(handler()))
        .state(Script::default())
        .concurrency(1)
        .start()
        .await;
    sandbox.until_acked().await;
    running.stop().await;
    for number in 1..6 {
        sandbox.assert_stored_once(&format!("m-{number}")).await;
    }
    assert_eq!(sandbox.claims_total().await, 5);
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_processed_message_with_a_count_is_a_duplicate_on_postgres() {
    counted_and_processed(postgres::charge_once::handler).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_processed_message_with_a_count_is_a_duplicate_on_mysql() {
    counted_and_processed(mysql::charge_once::handler).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_processed_message_with_a_count_is_a_duplicate_on_sqlite() {
    counted_and_processed(sqlite::charge_once::handler).await;
}

async fn keeps_beside<H: Handler>(handler: H)
where
    H::Db: Beside + ScriptDatabase,
{
    let sandbox = H::Db::fresh(10).await;
    let script = Script::default().once("m-1", [Step::Fail("not today")]);
    let stage = Stage::start(&sandbox.pool, script, handler, |builder| builder).await;
    stage.deliver("m-1").await;
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
    let letters = sandbox.admin().await.dead_letters();
    let id = letters.list(&Filter::new()).await.unwrap().entries[0].id;
    let keeping = H::Db::keep_beside(&sandbox.pool).await;
    let discarding = tokio::spawn(async move { letters.discard(id).await });
    H::Db::until_one_waits(&sandbox.pool).await;
    H::Db::end(keeping).await;
    discarding.await.unwrap().unwrap();
    assert_eq!(sandbox.dead_letters().await, ["blocked"]);
    stage.redeliver("m-1").await;
    let (ledger, dead) = (
        sandbox.ledger_rows("m-1").await,
        sandbox.dead_letters().await,
    );
    stage.stop().await;
    assert_eq!(
        ledger, 0,
        "processed although an entry is open under the id: {dead:?}"
    );
}

fn parks_at_once() -> RetryPolicy {
    RetryPolicy::default().max_delay_in_memory(Duration::from_millis(1))
}

mod slow {
    use super::*;

    /// All due messages are retried promptly, not just one prefetch per poll interval.
    #[tokio::test(flavor = "multi_thread")]
    async fn many_parked_messages_that_are_due_do_not_wait_for_a_poll_each() {
        const MANY: usize = 160;
        let sandbox = Postgres::fresh(6).await;
        let script = (0..MANY).fold(Script::default(), |script, number| {
            script.once(&format!("m-{number}"), [Step::Fail("not today")])
        });
        // At one prefetch per poll, they would take 120 seconds, which is twice the test's timeout.
        let running = parking(&sandbox, &script, postgres::charge::handler())
            .prefetch(4)
            .poll_interval(Duration::from_secs(3))
            .retry(
                parks_at_once()
                    .first_delay(Duration::from_secs(1))
                    .max_delay(Duration::from_secs(1)),
            )
            .start()
            .await;
        for number in 0..MANY {
            sandbox.publish(order(&format!("m-{number}")));
        }
        sandbox.until_acked().await;
        eventually("all that is due is processed", || async {
            sandbox.ledger_total().await == MANY as i64
        })
        .await;
        running.stop().await;
    }
}
