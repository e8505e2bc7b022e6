//! How and when the inbox settles messages on a real RabbitMQ server.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use inbox_guarantees::dispatch::{
    Serve as _, assert_runs, held_order, in_one_transaction, is_shared,
};
use inbox_guarantees::proxy::{AtCommit, FaultProxy, Proxied};
use inbox_guarantees::rabbitmq::{TestQueue, close_connections};
use inbox_guarantees::recorded::Record;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database_tiered,
    order, workers,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMqSource};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::Attempt;
use inbox_runtime::monitor::Condition;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, State, Tx, inbox_handler,
};
use lapin::types::AMQPValue;
use sqlx::Postgres;
use sqlx::pool::PoolOptions;
use tokio::sync::Barrier;

use super::support::{Runs, recorded};

/// Longer than any delay here, so that nothing is parked while the prefetch has room.
const NEVER_PARKED: Duration = Duration::from_secs(5 * 60);

on_each_database_tiered!(
    // A broker can take 30 seconds to stop, and slow messages must outlast that.
    #[inbox_handler(
        consumer = "billing",
        on = "OrderPlaced",
        max_attempts = 4,
        timeout = "3m"
    )]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        Attempt(attempt): Attempt,
        State(runs): State<Runs>,
    ) -> Result<(), HandlerError> {
        runs.enter(id.as_str());
        bill!(Db, order, id, tx);
        match id.as_str() {
            slow if slow.starts_with("slow") => {
                runs.wait().await;
                Ok(())
            }
            poison if poison.starts_with("poison") => Err("it never works".into()),
            thrice if thrice.starts_with("fails-thrice") && attempt <= 3 => Err("not yet".into()),
            later if later.starts_with("later") && attempt == 1 => Err(HandlerError::retry_after(
                Duration::from_secs(120),
                "not today",
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn inbox(
        sandbox: &Sandbox<Db>,
        runs: &Runs,
        source: RabbitMqSource,
    ) -> (InboxBuilder<Db>, Record) {
        recorded(sandbox.builder().serve(charge::handler()), runs, source)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn failed_messages_stay_unacked_and_are_retried_after_their_delays_while_others_continue()
    {
        for kind in [QueueKind::Quorum, QueueKind::Classic] {
            let sandbox = Db::fresh(5).await;
            let queue = TestQueue::new(kind).await;
            let runs = Runs::new();
            queue.publish(order("fails-thrice-1")).await;
            for n in 0..20 {
                queue.publish(order(&format!("m-{n}"))).await;
            }
            let (inbox, record) = inbox(&sandbox, &runs, queue.source());
            let first = Duration::from_millis(300);
            // If more than half of the prefetch were in use, the message would be parked.
            let inbox = inbox.concurrency(1).prefetch(64).retry(
                RetryPolicy::default()
                    .max_delay_in_memory(NEVER_PARKED)
                    .first_delay(first),
            );
            let running = inbox.start().await;
            eventually("all is acked", || async { record.acks().len() == 21 }).await;
            running.stop().await;

            let entries = runs.entries("fails-thrice-1");
            assert_runs(entries.len(), 4, "three failures and the success");
            let alone = &entries[entries.len() - 4..];
            for (n, pair) in alone.windows(2).enumerate() {
                let waited = pair[1] - pair[0];
                assert!(waited >= first, "wait {n} was {waited:?}, not {first:?}");
            }
            let (acked_first, ..) = record.acks().remove(0);
            assert_ne!(
                acked_first, "fails-thrice-1",
                "the others continue while it is delayed in memory"
            );
            assert_eq!(record.nacks(), 0, "it is delayed in memory, not nacked");
            assert_eq!(record.deliveries("fails-thrice-1"), 1);
            sandbox.assert_stored_once("fails-thrice-1").await;
            assert_eq!(sandbox.ledger_total().await, 21);
            assert_eq!(
                sandbox.attempts("fails-thrice-1").await,
                0,
                "a success deletes the attempts"
            );
            assert_eq!(queue.left().await, 0);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unprocessable_message_is_dead_lettered_with_its_bytes_and_not_redelivered() {
        let sandbox = Db::fresh(5).await;
        let queue = TestQueue::new(QueueKind::Quorum).await;
        let runs = Runs::new();
        let typed = |body: &'static [u8]| Envelope::new(body).message_type("OrderPlaced");
        queue
            .publish(typed(b"\xff\xfe\x00 no JSON").id("undecodable-1"))
            .await;
        queue
            .publish(typed(br#"{"account":"acc-1"}"#).id("incomplete-1"))
            .await;
        queue
            .publish(typed(br#"{"account":"acc-1","amount":1}"#))
            .await;
        queue
            .publish(typed(br#"{"account":"acc-1","amount":2}"#).id("   "))
            .await;
        queue
            .publish(
                Envelope::new("v2")
                    .id("unknown-1")
                    .message_type("OrderPlaced.v2"),
            )
            .await;
        queue.publish(order("m-2")).await;
        let (inbox, record) = inbox(&sandbox, &runs, queue.source());
        let running = inbox.concurrency(1).start().await;
        eventually("all six are acked", || async { record.acks().len() == 6 }).await;
        running.stop().await;

        assert_eq!(queue.left().await, 0, "nothing is redelivered");
        let mut reasons = sandbox.dead_letters().await;
        reasons.sort();
        assert_eq!(
            reasons,
            [
                "invalid_id",
                "invalid_id",
                "undecodable",
                "undecodable",
                "unknown_type"
            ]
        );
        let kept = Db::bytes(&sandbox.pool, "SELECT payload FROM inbox_dead_letters").await;
        for body in [
            &b"\xff\xfe\x00 no JSON"[..],
            br#"{"account":"acc-1"}"#,
            br#"{"account":"acc-1","amount":1}"#,
            br#"{"account":"acc-1","amount":2}"#,
            b"v2",
        ] {
            assert!(
                kept.iter().any(|payload| payload == body),
                "{body:?} is not kept"
            );
        }
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(sandbox.claims_total().await, 1);
        assert_eq!(sandbox.ledger_total().await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_in_flight_elsewhere_does_not_spend_the_delivery_limit() {
        let sandbox = Db::fresh(5).await;
        let (queue, dead) = limited_queue().await;
        let mut elsewhere = sandbox.pool.begin().await.unwrap();
        sqlx::query::<Db>("INSERT INTO inbox_processed_messages (consumer_name, message_id) VALUES ('billing', 'm-1')")
            .execute(&mut *elsewhere)
            .await
            .unwrap();
        let runs = Runs::new();
        let builder = sandbox.builder().serve(charge::handler());
        let (builder, record) = recorded(builder, &runs, queue.source());
        let claims = Arc::new(Mutex::new(0));
        let builder = builder
            .concurrency(1)
            .claim_timeout(Duration::from_millis(100))
            .on_fail_point({
                let claims = Arc::clone(&claims);
                move |point, _| {
                    if point == inbox_runtime::testing::FailPoint::BeforeClaim {
                        *claims.lock().unwrap() += 1;
                    }
                }
            });
        let running = builder.start().await;
        queue.publish(order("m-1")).await;
        eventually("it was tried four times", || async {
            *claims.lock().unwrap() >= 4
        })
        .await;
        assert!(record.acks().is_empty());
        assert!(runs.entries("m-1").is_empty());
        elsewhere.rollback().await.unwrap();
        eventually("it is acked", || async { record.acks().len() == 1 }).await;
        running.stop().await;
        assert_eq!(record.deliveries("m-1"), 1, "delayed in memory, not nacked");
        assert_eq!(dead.take().await, None);
        assert_eq!(queue.left().await, 0);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.attempts("m-1").await, 0);
    }

    /// Synchronizes with the test at `restart`, before and after the broker stops, and before and after it starts.
    pub(super) async fn across_a_restart(url: &str, restart: &Barrier) {
        let sandbox = Db::fresh(5).await;
        let queue = TestQueue::on(url, QueueKind::Quorum, &[]).await;
        let runs = Runs::new();
        let builder = sandbox.builder().serve(charge::handler());
        let (builder, record) = recorded(builder, &runs, queue.source());
        let running = builder
            .concurrency(workers::<Db>(2))
            .prefetch(4)
            .start()
            .await;
        queue.publish(order("m-1")).await;
        // All messages bill the same account, so this one must finish before a slow one locks the row.
        sandbox.until_count(1, "ledger").await;
        for id in ["slow-2", "slow-3", "m-4"] {
            queue.publish(order(id)).await;
        }
        // Messages that share a transaction run in sequence.
        let at_once = if is_shared() { 1 } else { workers::<Db>(2) };
        eventually("the slow ones run", || async {
            let slow = ["slow-2", "slow-3"];
            slow.iter().filter(|id| runs.entries(id).len() == 1).count() >= at_once
        })
        .await;
        restart.wait().await;
        restart.wait().await;
        runs.pass(2);
        // Messages that had not started yet wait for their redelivery.
        let done = 1 + i64::try_from(at_once).unwrap();
        eventually("work continues without the broker", || async {
            sandbox.ledger_total().await >= done
        })
        .await;
        let since = Instant::now();
        let before = record.opened().0;
        eventually("it keeps reconnecting", || async {
            record.opened().0 >= before + 2
        })
        .await;
        // A slow machine can only increase this time.
        assert!(since.elapsed() >= Duration::from_millis(100), "no backoff");
        restart.wait().await;
        restart.wait().await;

        eventually("the source is open again", || async {
            record.opened().1 == 2
        })
        .await;
        let queue = queue.after_restart().await;
        queue.publish(order("m-5")).await;
        eventually("everything is acked", || async {
            queue.seen().await.ready == 0 && sandbox.claims("m-5").await == 1
        })
        .await;
        running.stop().await;
        assert_eq!(queue.left().await, 0);
        for id in ["m-1", "slow-2", "slow-3", "m-4", "m-5"] {
            sandbox.assert_stored_once(id).await;
            assert_eq!(sandbox.attempts(id).await, 0, "{id}");
        }
        assert_eq!(runs.entries("slow-2").len(), 1);
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn deliveries_on_a_connection_closed_by_the_server_are_dropped_and_redelivered() {
    let sandbox = Postgres::fresh(5).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let runs = Runs::new();
    for id in ["slow-1", "m-2", "m-3", "m-4"] {
        queue.publish(order(id)).await;
    }
    let (inbox, record) = postgres::inbox(&sandbox, &runs, queue.named_source());
    let running = inbox.concurrency(1).prefetch(4).start().await;
    eventually("all four are here, the first in flight", || async {
        record.deliveries("m-4") == 1 && runs.entries("slow-1").len() == 1
    })
    .await;

    close_connections(&queue.name).await;
    eventually("the source is open again", || async {
        record.opened().1 == 2
    })
    .await;
    runs.pass(2);
    eventually("all four are acked", || async { record.acks().len() == 4 }).await;
    let ids = ["slow-1", "m-2", "m-3", "m-4"];
    let void = record.failed_settles();
    assert!(in_one_transaction().contains(&void.len()), "{void:?}");
    assert_eq!(
        void,
        ids[..void.len()],
        "only running messages may try to settle; the others must not start"
    );
    for id in ids {
        assert_eq!(record.deliveries(id), 2, "{id}");
        assert_eq!(runs.entries(id).len(), 1, "{id}");
        sandbox.assert_stored_once(id).await;
        assert_eq!(sandbox.attempts(id).await, 0, "{id}");
    }
    // Settling an old delivery on the new channel would have closed that channel too.
    assert_eq!(record.opened().1, 2);
    running.stop().await;
    assert_eq!(queue.left().await, 0);
    assert_eq!(record.nacks(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_delayed_for_a_retry_do_not_block_the_next_connection() {
    let sandbox = Postgres::fresh(5).await;
    let queue = TestQueue::new(QueueKind::Classic).await;
    let runs = Runs::new();
    // Only half of the prefetch can wait in memory.
    let later = ["later-0", "later-1"];
    for id in later {
        queue.publish(order(id)).await;
    }
    let (inbox, record) = postgres::inbox(&sandbox, &runs, queue.named_source());
    let running = inbox
        .concurrency(1)
        .prefetch(4)
        .retry(RetryPolicy::default().max_delay_in_memory(NEVER_PARKED))
        .start()
        .await;
    eventually("all have failed", || async {
        let failed = "SELECT count(*) FROM inbox_attempts WHERE attempts = 1";
        sandbox.number(failed).await == 2
    })
    .await;
    assert_eq!(record.acks().len(), 0, "they wait in memory");

    // Revokes the deliveries two minutes before their retries are due.
    close_connections(&queue.name).await;
    eventually("both are acked", || async { record.acks().len() == 2 }).await;
    let slow = ["slow-2", "slow-3", "slow-4", "slow-5"];
    for id in slow {
        queue.publish(order(id)).await;
    }
    eventually("the whole prefetch is available", || async {
        record.deliveries("slow-5") == 1
    })
    .await;
    runs.pass(slow.len());
    eventually("all six are acked", || async { record.acks().len() == 6 }).await;
    for id in later.into_iter().chain(slow) {
        sandbox.assert_stored_once(id).await;
    }
    running.stop().await;
    assert_eq!(queue.left().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_used_up_its_attempts_is_a_dead_letter_before_it_is_acked() {
    let sandbox = Postgres::fresh(5).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let runs = Runs::new();
    queue.publish(order("poison-1")).await;
    queue.publish(order("m-2")).await;
    let (inbox, record) = postgres::inbox(&sandbox, &runs, queue.source());
    let letters_at_ack = Arc::new(Mutex::new(None));
    let inbox = inbox.fast_retries().on_fail_point({
        let (letters, pool) = (Arc::clone(&letters_at_ack), sandbox.pool.clone());
        move |point, id| {
            if point == inbox_runtime::testing::FailPoint::BeforeAck && id == "poison-1" {
                let count = Postgres::number(&pool, "SELECT count(*) FROM inbox_dead_letters");
                *letters.lock().unwrap() = Some(tokio::task::block_in_place(|| {
                    tokio::runtime::Handle::current().block_on(count)
                }));
            }
        }
    });
    let running = inbox.start().await;
    eventually("both are acked", || async { record.acks().len() == 2 }).await;
    running.stop().await;
    assert_eq!(
        *letters_at_ack.lock().unwrap(),
        Some(1),
        "dead letter first, ack second"
    );
    assert_runs(runs.entries("poison-1").len(), 4, "max_attempts is 4");
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
    assert_eq!(sandbox.claims("poison-1").await, 0);
    assert_eq!(sandbox.ledger_rows("poison-1").await, 0);
    sandbox.assert_stored_once("m-2").await;
    assert_eq!(queue.left().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_more_than_the_prefetch_is_ever_unsettled() {
    let sandbox = Postgres::fresh(5).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let runs = Runs::new();
    for n in 0..10 {
        queue.publish(order(&format!("slow-{n}"))).await;
    }
    let (inbox, record) = postgres::inbox(&sandbox, &runs, queue.source());
    let running = inbox.concurrency(1).prefetch(4).start().await;
    eventually("four are taken", || async {
        record.deliveries("slow-3") == 1
    })
    .await;
    assert_eq!(
        queue.seen().await.ready,
        6,
        "the others stay with the broker"
    );
    runs.pass(10);
    eventually("all are acked", || async { record.acks().len() == 10 }).await;
    assert_eq!(record.max_outstanding(), 4);
    running.stop().await;
    assert_eq!(queue.left().await, 0);
    assert_eq!(sandbox.ledger_total().await, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_finishes_running_handlers_and_nacks_the_rest() {
    for kind in [QueueKind::Quorum, QueueKind::Classic] {
        let sandbox = Postgres::fresh(5).await;
        let queue = TestQueue::new(kind).await;
        let runs = Runs::new();
        let workers = 3;
        let all = 20 + workers;
        let ids: Vec<_> = (0..all).map(|n| format!("slow-{n}")).collect();
        for id in &ids {
            queue.publish(held_order(id)).await;
        }
        let (inbox, record) = postgres::inbox(&sandbox, &runs, queue.source());
        let inbox = inbox.concurrency(workers).prefetch(all);
        let running = inbox.start().await;
        eventually("all are taken, each worker runs one", || async {
            let taken = record.deliveries(&ids[all - 1]) == 1;
            taken && ids.iter().filter(|id| runs.entries(id).len() == 1).count() == workers
        })
        .await;
        let stopping = tokio::spawn(running.stop());
        let most = all.min(workers * in_one_transaction().end());
        eventually(
            "the others are back before the running ones end",
            || async {
                let ready = queue.seen().await.ready as usize;
                (all - most..=all - workers).contains(&ready)
            },
        )
        .await;
        runs.pass(most);
        let stopped = stopping.await.unwrap();
        let finished = record.acks().len();
        assert!((workers..=most).contains(&finished), "{finished}");
        assert_eq!((stopped.nacked, stopped.aborted), (all - finished, 0));
        assert_eq!(queue.left().await as usize, all - finished);
        assert_eq!(
            sandbox.ledger_total().await,
            i64::try_from(finished).unwrap()
        );
        assert_eq!(
            sandbox.claims_total().await,
            i64::try_from(finished).unwrap()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incompatible_queue_setting_is_rejected_by_name() {
    let sandbox = Postgres::fresh(5).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let too_few = TestQueue::declaration(QueueKind::Quorum)
        .delivery_limit(1)
        .dead_letter_exchange("amq.fanout");
    let patient = || queue.source().settle_window(None);
    for (source, words) in [
        (
            queue.source().settle_window(Duration::from_secs(20)),
            ["20 seconds (`consumer_timeout`)", "charge", "`timeout`"],
        ),
        (
            patient().delivery_limit(1),
            ["1 redeliveries", "`x-delivery-limit`", "`max_attempts`"],
        ),
        (
            patient().declare(too_few),
            ["1 redeliveries", "`x-delivery-limit`", "`max_attempts`"],
        ),
    ] {
        let builder = sandbox.builder().serve(postgres::charge::handler());
        let (builder, _) = recorded(builder, &Runs::new(), source);
        let refused = builder.build().await.unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{words:?}: {refused}");
        for word in words.iter().chain(&["`orders`"]) {
            assert!(refused.problems()[0].contains(word), "{word}: {refused}");
        }
    }

    let builder = sandbox.builder().serve(postgres::charge::handler());
    let (builder, _) = recorded(builder, &Runs::new(), patient());
    let refused = builder.prefetch(0).build().await.unwrap_err();
    assert!(refused.to_string().contains("prefetch(0)"), "{refused}");
}

/// Creates a quorum queue that moves a message to a dead letter queue on its third delivery.
async fn limited_queue() -> (TestQueue, TestQueue) {
    let dead = TestQueue::new(QueueKind::Classic).await;
    let url = inbox_guarantees::environment("AMQP_URL");
    let arguments = [
        ("x-delivery-limit", AMQPValue::LongInt(2)),
        ("x-dead-letter-exchange", AMQPValue::LongString("".into())),
        (
            "x-dead-letter-routing-key",
            AMQPValue::LongString(dead.name.as_str().into()),
        ),
    ];
    let queue = TestQueue::on(&url, QueueKind::Quorum, &arguments).await;
    (queue, dead)
}

/// Excludes SQLite, which has no connection to lose.
async fn lost_commits_and_outages<Db: Proxied, H: Handler<Db = Db>>(handler: H) {
    let sandbox = Db::fresh(5).await;
    let (queue, dead) = limited_queue().await;
    let (proxy, options) = Db::proxy_to(&sandbox).await;
    let pool = PoolOptions::<Db>::new()
        .max_connections(3)
        .acquire_timeout(Duration::from_secs(1))
        .connect_lazy_with(options);
    let runs = Runs::new();
    let builder = Inbox::builder(pool).serve(handler);
    let (builder, record) = recorded(builder, &runs, queue.source());
    let running = builder.concurrency(1).start().await;
    proxy.at_commits(&[AtCommit::CutBefore; 4]);
    queue.publish(order("m-1")).await;
    eventually("four commits are lost", || async { proxy.struck() == 4 }).await;
    proxy.refuse();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(record.acks().is_empty());
    proxy.accept();
    eventually("it is acked", || async { record.acks().len() == 1 }).await;
    running.stop().await;
    assert_eq!(record.deliveries("m-1"), 1, "delayed in memory, not nacked");
    assert_eq!(dead.take().await, None);
    assert_eq!(queue.left().await, 0);
    sandbox.assert_stored_once("m-1").await;
    assert_eq!(sandbox.attempts("m-1").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_commits_and_outages_do_not_spend_the_delivery_limit_on_postgres() {
    lost_commits_and_outages(postgres::charge::handler()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_commits_and_outages_do_not_spend_the_delivery_limit_on_mysql() {
    lost_commits_and_outages(mysql::charge::handler()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_lost_during_an_outage_stays_closed_until_the_database_is_back() {
    let sandbox = Postgres::fresh(5).await;
    let (queue, dead) = limited_queue().await;
    let (database, options) = Postgres::proxy_to(&sandbox).await;
    let broker = FaultProxy::to(queue.server()).await;
    let pool = PoolOptions::<Postgres>::new()
        .acquire_timeout(Duration::from_millis(200))
        .connect_lazy_with(options);
    let builder = Inbox::builder(pool).serve(postgres::charge::handler());
    let source = queue.source_through(broker.address());
    let (builder, record) = recorded(builder.fast_polls(), &Runs::new(), source);
    let running = builder.start().await;
    queue.until_consumed_by(1).await;
    database.refuse();
    queue.publish(order("m-1")).await;
    let monitor = running.monitor();
    eventually("the message meets the outage", || async {
        record.deliveries("m-1") == 1 && monitor.health().database != Condition::Up
    })
    .await;
    // The broker closes a channel like this after each `consumer_timeout`.
    for _ in 0..6 {
        broker.cut();
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    assert_eq!(record.deliveries("m-1"), 1);
    database.accept();
    sandbox.until_count(1, "ledger").await;
    running.stop().await;
    assert_eq!(dead.take().await, None);
}

mod slow {
    use super::*;

    /// All three databases share one broker, because it is slow to start.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_inbox_recovers_automatically_after_a_broker_restart() {
        let server = OwnServer::start("rabbitmq");
        let url = server.url("AMQP_URL");
        let restart = Barrier::new(4);
        let restarting = async {
            for command in [OwnServer::stop, OwnServer::again] {
                restart.wait().await;
                tokio::task::block_in_place(|| command(&server));
                restart.wait().await;
            }
        };
        tokio::join!(
            restarting,
            Box::pin(postgres::across_a_restart(&url, &restart)),
            Box::pin(mysql::across_a_restart(&url, &restart)),
            Box::pin(sqlite::across_a_restart(&url, &restart))
        );
    }
}
