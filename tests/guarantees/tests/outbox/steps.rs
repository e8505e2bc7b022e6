//! A completed step is not called again, no transaction is open during a call, and claim and effect commit together.

use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, all_acked, bill, eventually,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::{Filter, RerunRequest};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::extract::{Attempt, IdempotencyKey};
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Steps, Tx, inbox_handler};
use sqlx::{MySql, Postgres, Sqlite};
use tokio::sync::watch;

use crate::producer::{HOUR, Producer, SECOND, several_polls};

/// A service that does not deduplicate, so that every call is visible. Each call returns its sequence number.
#[derive(Clone, Default)]
struct Card {
    keys: Arc<Mutex<Vec<String>>>,
    /// The number of calls that fail.
    failures: Arc<AtomicI64>,
    hold: Arc<Mutex<Option<watch::Receiver<()>>>>,
}

impl Card {
    async fn charge(&self, key: String) -> Result<i64, String> {
        self.keys.lock().unwrap().push(key);
        let (number, hold) = (self.calls(), self.hold.lock().unwrap().clone());
        if let Some(mut held) = hold {
            let _dropped = held.changed().await;
        }
        match self.failures.fetch_sub(1, SeqCst) {
            1.. => Err(format!("call {number} has failed")),
            _ => Ok(number),
        }
    }

    fn calls(&self) -> i64 {
        self.keys.lock().unwrap().len().try_into().unwrap()
    }

    /// Blocks calls until the result is dropped.
    fn hold(&self) -> watch::Sender<()> {
        let (hold, held) = watch::channel(());
        *self.hold.lock().unwrap() = Some(held);
        hold
    }

    async fn until_called(&self) {
        eventually("it is called", || async { self.calls() > 0 }).await;
    }
}

async fn with_card<Db: TestDatabase>() -> (Producer<Db>, Card) {
    let producer = Producer::new().await;
    producer.sandbox.publish(order("m-1"));
    (producer, Card::default())
}

fn inbox<Db: TestDatabase>(
    producer: &Producer<Db>,
    card: &Card,
    handler: HandlerFn<Db>,
) -> InboxBuilder<Db> {
    producer
        .inbox()
        .register(handler)
        .state(card.clone())
        .lease(HOUR)
}

/// Runs a handler until the broker is empty.
async fn process<Db: TestDatabase>(producer: &Producer<Db>, card: &Card, handler: HandlerFn<Db>) {
    let running = inbox(producer, card, handler).start().await;
    producer.sandbox.until_acked().await;
    running.stop().await;
}

on_each_database_tiered!(
    /// Bills the call's sequence number as the amount.
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        mut order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(card): State<Card>,
    ) -> Result<(), HandlerError> {
        order.amount = steps.run("charge", |key| card.charge(key)).await?;
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        tx.publish("charges", &order).await?;
        Ok(())
    }

    #[inbox_handler(consumer = "billing")]
    async fn third_time_lucky(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        card: State<Card>,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        charge(order, steps, id, card).await?;
        if attempt.0 < 3 {
            Err("not yet".into())
        } else {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_call_is_retried_with_the_same_key_until_it_returns_and_never_afterward() {
        let (producer, card) = with_card::<Db>().await;
        card.failures.store(1, SeqCst);
        process(&producer, &card, third_time_lucky::handler()).await;
        let namespace = producer
            .sandbox
            .texts("SELECT namespace FROM inbox_namespace")
            .await;
        let key = IdempotencyKey::new(&namespace[0], "billing", "m-1").step("charge");
        assert_eq!(*card.keys.lock().unwrap(), [&*key; 2]);
        assert_eq!(producer.sandbox.balance("acc-1").await, 2);
        assert_eq!(
            producer
                .sandbox
                .count("inbox_outbox WHERE headers LIKE '%causation-id%m-1%'")
                .await,
            1
        );

        // A duplicate does not even read the stored result.
        producer.sandbox.run("DELETE FROM inbox_steps").await;
        producer.sandbox.publish(order("m-1"));
        process(&producer, &card, charge::handler()).await;
        assert_eq!(card.calls(), 2);
        producer.sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_transaction_waits_for_a_call_and_a_copy_that_commits_meanwhile_ends_the_handler() {
        let (producer, card) = with_card::<Db>().await;
        let hold = card.hold();
        let running = inbox(&producer, &card, charge::handler()).start().await;
        card.until_called().await;
        // This insert would block if the claim were open.
        let nonce = if <Db as sqlx::Database>::NAME == "MySQL" {
            (", claim_nonce", ", 1")
        } else {
            ("", "")
        };
        let claim = format!(
            "INSERT INTO inbox_processed_messages (message_id, consumer_name{}) VALUES ('m-1', 'billing'{})",
            nonce.0, nonce.1
        );
        producer.sandbox.run(&claim).await;
        assert_eq!(card.calls(), 1);
        drop(hold);
        producer.sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(
            (
                producer.sandbox.ledger_total().await,
                producer.sandbox.attempts("m-1").await
            ),
            (0, 0)
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_copies_in_two_processes_call_once_and_the_lease_is_renewed() {
        let (producer, card) = with_card::<Db>().await;
        let hold = card.hold();
        let first = inbox(&producer, &card, charge::handler())
            .lease(6 * SECOND)
            .start()
            .await;
        card.until_called().await;
        let leased = format!(
            "SELECT count(*) FROM inbox_steps WHERE leased_until > {}",
            Db::in_seconds(0)
        );
        producer
            .sandbox
            .run(&format!(
                "UPDATE inbox_steps SET leased_until = {}",
                Db::in_seconds(-60)
            ))
            .await;
        eventually("the lease is renewed", || async {
            producer.sandbox.number(&leased).await == 1
        })
        .await;

        // Simulates a first copy on its last attempt after four crashes. Its open start must not count as a crash.
        let sql = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, starts, last_failure) \
                   VALUES ('m-1', 'billing', 0, 5, '')";
        producer.sandbox.run(sql).await;
        let copies = inbox_runtime::brokers::memory::MemoryBroker::new();
        copies.publish("orders", order("m-1"));
        let other = inbox_runtime::Inbox::builder(producer.sandbox.another_pool(5).await)
            .source("orders", copies.queue("orders"));
        let second = other
            .register(charge::handler())
            .state(card.clone())
            .start()
            .await;
        let monitor = second.monitor();
        eventually("the copy waits", || async {
            monitor.total().in_progress_elsewhere > 0
        })
        .await;
        drop(hold);
        tokio::join!(producer.sandbox.until_acked(), all_acked(&copies));
        tokio::join!(first.stop(), second.stop());
        assert_eq!(card.calls(), 1);
        producer.sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_lease_of_a_dead_process_expires_and_the_first_result_wins() {
        let (producer, card) = with_card::<Db>().await;
        let (now, soon) = (Db::in_seconds(-1), Db::in_seconds(1));
        let sql = format!(
            "INSERT INTO inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at) \
             VALUES ('m-1', 'billing', 'charge', 'stranger', {soon}, {now})"
        );
        producer.sandbox.run(&sql).await;
        let hold = card.hold();
        let running = inbox(&producer, &card, charge::handler()).start().await;
        card.until_called().await;
        // The other process was alive after all, and stores its result.
        producer
            .sandbox
            .run("UPDATE inbox_steps SET result = '77'")
            .await;
        drop(hold);
        producer.sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(producer.sandbox.balance("acc-1").await, 77);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_result_is_stored_even_if_its_lease_was_deleted_during_the_call() {
        let (producer, card) = with_card::<Db>().await;
        let hold = card.hold();
        let running = inbox(&producer, &card, charge::handler()).start().await;
        card.until_called().await;
        producer.sandbox.run("DELETE FROM inbox_steps").await;
        drop(hold);
        producer.sandbox.until_acked().await;
        running.stop().await;
        let sandbox = &producer.sandbox;
        assert_eq!((card.calls(), sandbox.balance("acc-1").await), (1, 1));
        assert_eq!(
            sandbox.count("inbox_steps WHERE result IS NOT NULL").await,
            1
        );
    }

    #[inbox_handler(consumer = "billing")]
    async fn rejects_the_first(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        card: State<Card>,
    ) -> Result<(), HandlerError> {
        let is_first = order.account == "acc-1";
        charge(order, steps, id, card).await?;
        if is_first {
            Err(HandlerError::reject("not this one"))
        } else {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_step_result_for_a_different_payload_with_the_same_id_is_a_collision() {
        let (producer, card) = with_card::<Db>().await;
        process(&producer, &card, rejects_the_first::handler()).await;
        producer.sandbox.run("DELETE FROM inbox_dead_letters").await;
        let other = String::from_utf8_lossy(&order("").payload).replace("acc-1", "acc-2");
        producer
            .sandbox
            .publish(inbox_runtime::Envelope::new(other).id("m-1"));
        let running = inbox(&producer, &card, rejects_the_first::handler())
            .start()
            .await;
        producer.sandbox.until_acked().await;
        running.stop().await;
        assert!(producer.sandbox.dead_letter_texts().await[0].contains("different payload"));
        assert_eq!(
            (card.calls(), producer.sandbox.ledger_total().await),
            (1, 0)
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn step_results_expire_with_the_retention_unless_a_dead_letter_needs_them() {
        let (producer, card) = with_card::<Db>().await;
        producer
            .sandbox
            .publish(inbox_runtime::Envelope::new("no JSON").id("dead"));
        process(&producer, &card, charge::handler()).await;
        let long_ago = Db::in_seconds(-20 * 24 * 3600);
        for id in ["m-1", "dead"] {
            let sql = format!(
                "INSERT INTO inbox_steps (message_id, consumer_name, step, result, leased_by, leased_until, written_at) \
                 VALUES ('{id}', 'billing', 'old', '1', '', {long_ago}, {long_ago})"
            );
            producer.sandbox.run(&sql).await;
        }
        let running = inbox(&producer, &card, charge::handler())
            .retention(Retention::default().purge(PurgePolicy::default().interval(SECOND)))
            .start()
            .await;
        eventually("one is purged", || async {
            producer.sandbox.count("inbox_steps").await < 3
        })
        .await;
        running.stop().await;
        assert_eq!(
            producer
                .sandbox
                .count("inbox_steps WHERE message_id = 'dead' OR step = 'charge'")
                .await,
            2
        );
    }

    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn charge_later(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        card: State<Card>,
    ) -> Result<(), HandlerError> {
        charge(order, steps, id, card).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn step_results_are_kept_while_their_message_can_run_again() {
        let (producer, card) = with_card::<Db>().await;
        producer
            .sandbox
            .publish(inbox_runtime::Envelope::new("no JSON").id("closed"));
        let built = inbox(&producer, &card, charge_later::handler())
            .retention(Retention::default().purge(None))
            .build()
            .await
            .unwrap();
        let (admin, running) = (
            built.admin().as_operator("ada"),
            inbox_guarantees::Running::start(built),
        );
        producer
            .sandbox
            .until_count(2, "inbox_messages WHERE status IN ('done', 'dead')")
            .await;
        let long_ago = Db::in_seconds(-20 * 24 * 3600);
        producer
            .sandbox
            .run("DELETE FROM inbox_messages WHERE status = 'dead'")
            .await;
        producer
            .sandbox
            .run(&format!(
                "UPDATE inbox_dead_letters SET status = 'replayed', replayed_at = {}",
                Db::in_seconds(-60)
            ))
            .await;
        producer
            .sandbox
            .run(&format!("UPDATE inbox_steps SET written_at = {long_ago}"))
            .await;
        for id in ["closed", "gone"] {
            let sql = format!(
                "INSERT INTO inbox_steps (message_id, consumer_name, step, result, leased_by, leased_until, written_at) \
                 VALUES ('{id}', 'billing', 'charge', '1', '', {long_ago}, {long_ago})"
            );
            producer.sandbox.run(&sql).await;
        }
        admin
            .purge(&Filter::new().all_consumers(), |_| {})
            .await
            .unwrap();

        let request = RerunRequest::new("ticket-7", "the VAT was wrong");
        admin
            .messages()
            .rerun(&Filter::new().all_consumers(), request, |_| {})
            .await
            .unwrap();
        producer.sandbox.until_count(2, "ledger").await;
        running.stop().await;
        assert_eq!(
            (card.calls(), producer.sandbox.balance("acc-1").await),
            (1, 2)
        );
        let kept = producer
            .sandbox
            .texts("SELECT message_id FROM inbox_steps ORDER BY message_id")
            .await;
        assert_eq!(kept, ["closed", "m-1"]);
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_fails_during_an_outage_is_repeated_before_its_lease_expires() {
    let (sandbox, card) = (Postgres::fresh(2).await, Card::default());
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let inbox = sandbox.inbox_on(sqlx::PgPool::connect_lazy_with(options));
    let inbox = inbox.register(postgres::charge::handler());
    let inbox = inbox.state(card.clone()).lease(HOUR);
    let running = inbox.fast_retries().start().await;
    card.failures.store(1, SeqCst);
    let hold = card.hold();
    sandbox.publish(order("m-1"));
    card.until_called().await;
    proxy.refuse();
    drop(hold);
    several_polls().await;
    proxy.accept();
    sandbox.until_count(1, "ledger").await;
    running.stop().await;
    assert_eq!((card.calls(), sandbox.balance("acc-1").await), (2, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_result_is_stored_even_if_the_connection_was_lost_during_the_call() {
    let (producer, card) = with_card::<Postgres>().await;
    let hold = card.hold();
    let running = inbox(&producer, &card, postgres::charge::handler())
        .start()
        .await;
    card.until_called().await;
    let sessions =
        "pg_stat_activity WHERE datname = current_database() AND query LIKE '%inbox_write_steps%'";
    let end = format!("SELECT count(pg_terminate_backend(pid)) FROM {sessions} AND state = 'idle'");
    assert_eq!(producer.sandbox.number(&end).await, 1);
    drop(hold);
    producer.sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(
        (card.calls(), producer.sandbox.balance("acc-1").await),
        (1, 1)
    );
}

#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn download(
    _: OrderPlaced,
    steps: Steps<MySql>,
    State(bytes): State<usize>,
) -> Result<(), HandlerError> {
    steps
        .run("download", |_| async { Ok::<_, String>("x".repeat(bytes)) })
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_result_that_the_database_cannot_store_costs_an_attempt() {
    let (producer, card) = with_card::<MySql>().await;
    let packet = producer
        .sandbox
        .number("SELECT CAST(@@max_allowed_packet AS SIGNED)")
        .await;
    let running = inbox(&producer, &card, download::handler())
        .state(usize::try_from(packet).unwrap())
        .start()
        .await;
    producer.sandbox.until_acked().await;
    running.stop().await;
    assert!(producer.sandbox.dead_letter_texts().await[0].contains("the database accepts at most"));
}

/// The message id selects how the handler uses its steps. It has one attempt.
#[inbox_handler(consumer = "billing", max_attempts = 1, timeout = "2s")]
async fn variants(
    _: OrderPlaced,
    steps: Steps<Sqlite>,
    id: MessageId,
    State(card): State<Card>,
) -> Result<(), HandlerError> {
    let charge = |key| card.charge(key);
    match id.as_str() {
        "other-type" => _ = steps.run_caching_error("charge", charge).await,
        "twice" => {
            _ = (
                steps.run("charge", charge).await,
                steps.run("charge", charge).await,
            )
        }
        "blank" => _ = steps.run(" ", charge).await,
        "panic" => {
            _ = steps
                .run::<u8, (), _>("new", |_| async { panic!("in a step") })
                .await
        }
        _ => {
            _ = steps
                .run::<u8, (), _>("new", |_| std::future::pending())
                .await
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_or_misused_steps_are_reported_and_nothing_is_called() {
    let (producer, card) = (Producer::<Sqlite>::new().await, Card::default());
    let cases = [
        ("other-type", "has a stored result that cannot be read as"),
        ("twice", "is run twice"),
        ("blank", "needs a name"),
        ("panic", "panicked: in a step"),
        ("slow", "did not finish within 2s"),
    ];
    for (id, _) in cases {
        let sql = format!(
            "INSERT INTO inbox_steps VALUES ('{id}', 'billing', 'charge', x'37', NULL, '', '', '2100')"
        );
        producer.sandbox.run(&sql).await;
        producer.sandbox.publish(order(id));
    }
    process(&producer, &card, variants::handler()).await;
    let texts = producer.sandbox.dead_letter_texts().await;
    assert_eq!(texts.len(), cases.len(), "{texts:#?}");
    for (_, words) in cases {
        let matching = texts.iter().filter(|text| text.contains(words));
        assert_eq!(matching.count(), 1, "{words}: {texts:#?}");
    }
    assert_eq!(
        (card.calls(), producer.sandbox.claims_total().await),
        (0, 0)
    );
    assert_eq!(
        producer
            .sandbox
            .count("inbox_steps WHERE result IS NULL AND leased_until > '2000-01-01'")
            .await,
        0,
        "a lease is left"
    );
}

/// Opens no transaction, and runs two steps concurrently. One retries internally, and the other stores its error.
#[inbox_handler(consumer = "billing")]
async fn side_by_side(
    _: OrderPlaced,
    steps: Steps<Sqlite>,
    State(card): State<Card>,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    let declined = steps
        .run_caching_error("declined", |key| card.charge(key))
        .await;
    assert_eq!(declined, Err("call 1 has failed".to_owned()));
    let insisting = async { while steps.run("insisted", |key| card.charge(key)).await.is_err() {} };
    let (_, other) = tokio::join!(
        insisting,
        steps.run("other", |_| async { Ok::<_, String>(attempt.0) })
    );
    assert_eq!(other, Ok(1));
    if attempt.0 == 1 {
        Err("not yet".into())
    } else {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_error_is_stored_only_if_requested() {
    let (producer, card) = with_card::<Sqlite>().await;
    card.failures.store(3, SeqCst);
    process(&producer, &card, side_by_side::handler()).await;
    assert_eq!((card.calls(), producer.sandbox.claims("m-1").await), (4, 1));
}

#[inbox_handler(consumer = "billing", mode = "stored")]
async fn stored(
    order: OrderPlaced,
    steps: Steps<Sqlite>,
    id: MessageId,
    card: State<Card>,
) -> Result<(), HandlerError> {
    sqlite::charge(order, steps, id, card).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_from_a_stored_handler_does_not_block_storing() {
    let (producer, card) = with_card::<Sqlite>().await;
    let hold = card.hold();
    let running = inbox(&producer, &card, stored::handler()).start().await;
    card.until_called().await;
    producer.sandbox.deliver(order("m-2")).await;
    drop(hold);
    producer.sandbox.until_count(2, "ledger").await;
    running.stop().await;

    assert_eq!(
        (card.calls(), producer.sandbox.count("inbox_outbox").await),
        (2, 2)
    );
}

#[inbox_handler(consumer = "audit")]
async fn audit(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

/// There are more calls than connections, and more than the prefetch would be without them.
#[tokio::test(flavor = "multi_thread")]
async fn calls_in_flight_occupy_neither_connections_nor_workers() {
    for handler in [sqlite::charge::handler(), stored::handler()] {
        let (producer, card) = with_card::<Sqlite>().await;
        let (sandbox, hold) = (&producer.sandbox, card.hold());
        (2..=36).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
        let builder = inbox(&producer, &card, handler).register(audit::handler());
        let running = builder.calls_in_flight("billing", 34).start().await;
        eventually("the calls wait", || async { card.calls() >= 34 }).await;
        sandbox.until_count(36, "inbox_processed_messages").await;
        assert_eq!(card.calls(), 34);
        drop(hold);
        sandbox.until_count(36, "ledger").await;
        running.stop().await;
        assert_eq!(card.calls(), 36);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_runs_alone_if_the_concurrency_is_one_or_its_message_is_a_suspect() {
    for is_suspect in [false, true] {
        let (producer, card) = (Producer::<Sqlite>::new().await, Card::default());
        let (sandbox, hold) = (&producer.sandbox, card.hold());
        let mut builder = inbox(&producer, &card, sqlite::charge::handler());
        if is_suspect {
            let sql = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, starts, last_failure) \
                       VALUES ('m-1', 'billing', 0, 3, '')";
            sandbox.run(sql).await;
        } else {
            builder = builder.concurrency(1);
        }
        let running = builder.start().await;
        sandbox.broker.publish_redelivered("orders", order("m-1"));
        card.until_called().await;
        sandbox.publish(order("m-2"));
        several_polls().await;
        assert_eq!(card.calls(), 1);
        drop(hold);
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_waits_for_a_call_and_cancels_one_that_does_not_return() {
    for answers in [true, false] {
        let (producer, card) = with_card::<Sqlite>().await;
        let mut hold = Some(card.hold());
        let grace = if answers { HOUR } else { SECOND / 10 };
        let running = inbox(&producer, &card, sqlite::charge::handler())
            .shutdown_timeout(grace)
            .start()
            .await;
        card.until_called().await;
        let (stopped, ()) = tokio::join!(running.stop(), async {
            several_polls().await;
            hold.take_if(|_| answers);
        });
        assert_eq!(
            (stopped.aborted, producer.sandbox.attempts("m-1").await),
            ((!answers).into(), 0)
        );
        assert_eq!(producer.sandbox.ledger_total().await, i64::from(answers));
        drop(hold);
        process(&producer, &card, sqlite::charge::handler()).await;
        assert_eq!(card.calls(), if answers { 1 } else { 2 });
        producer.sandbox.assert_stored_once("m-1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unit_test_calls_a_handler_with_steps_and_inspects_its_transaction() {
    let (producer, card) = (Producer::<Sqlite>::new().await, Card::default());
    let (steps, afterwards) = Steps::for_test(Tx::for_test(&producer.sandbox.pool).await.unwrap());
    let order = serde_json::from_slice(&order("").payload).unwrap();
    sqlite::charge(order, steps, MessageId::new("m-1").unwrap(), State(card))
        .await
        .unwrap();
    let mut tx = afterwards.await;
    let booked: i64 = sqlx::query_scalar("SELECT amount FROM ledger")
        .fetch_one(&mut *tx)
        .await
        .unwrap();
    drop(tx);
    assert_eq!((booked, producer.sandbox.ledger_total().await), (1, 0));
}

/// The first attempt stands for one release, and the second for the next, which has renamed the result's type.
#[inbox_handler(consumer = "billing", max_attempts = 2)]
async fn upgraded(
    mut order: OrderPlaced,
    steps: Steps<Sqlite>,
    id: MessageId,
    State(card): State<Card>,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Charge(i64);
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Receipt(i64);

    if attempt.0 == 1 {
        let call = |key| async { card.charge(key).await.map(Charge) };
        steps.run("charge", call).await?;
        return Err("not yet".into());
    }
    let call = |key| async { card.charge(key).await.map(Receipt) };
    order.amount = steps.run("charge", call).await?.0;
    let mut tx = steps.begin().await;
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_result_is_loaded_after_its_type_was_renamed() {
    let (producer, card) = with_card::<Sqlite>().await;
    process(&producer, &card, upgraded::handler()).await;
    assert_eq!(
        (card.calls(), producer.sandbox.balance("acc-1").await),
        (1, 1)
    );
}
