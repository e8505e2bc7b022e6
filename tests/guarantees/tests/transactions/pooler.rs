//! The inbox behind PgBouncer in transaction mode. Each transaction can get either of two server sessions, which are
//! never reset. `PGBOUNCER_URL` leaves the statement cache on if the pooler supports it.

use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::recorded::Recorded;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase as _, bill, environment,
    eventually, order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{Admin, AdminError, Filter};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::{PurgePolicy, Retention, RetryPolicy};
use inbox_runtime::extract::Attempt;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::schema::Tables;
use inbox_runtime::{
    Batch, HandlerError, Inbox, InboxBuilder, MessageId, Outcome, SourceConfig, Steps, Tx,
    inbox_handler,
};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{ConnectOptions as _, Executor as _, PgPool, Postgres, Row as _};
use tokio::task::JoinSet;

const CLIENTS: u32 = 8;

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing", on = "Flaky")]
async fn second_time_lucky(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    match attempt.0 {
        1 => Err(HandlerError::new("not yet")),
        _ => Ok(()),
    }
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn reject(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Err(HandlerError::reject("not today"))
}

#[inbox_handler(consumer = "billing", on = "Escaping")]
async fn commit(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    (&mut **tx).execute(sqlx::raw_sql("COMMIT")).await?;
    Ok(())
}

/// Returns the options for connecting to a test's database through the pooler.
pub(super) fn through_pooler(sandbox: &Sandbox<Postgres>) -> PgConnectOptions {
    let pooler: PgConnectOptions = environment("PGBOUNCER_URL").parse().unwrap();
    let direct = sandbox.pool.connect_options();
    pooler.database(direct.get_database().unwrap())
}

fn pool(options: PgConnectOptions) -> PgPool {
    PgPoolOptions::new()
        .max_connections(CLIENTS)
        .connect_lazy_with(options)
}

fn builder(pool: PgPool) -> InboxBuilder<Postgres> {
    Inbox::builder(pool)
        .concurrency(CLIENTS as usize - 1)
        .fast_retries()
}

/// Describes what the inbox could leave on a server session. The pooler manages the statements that it has named.
async fn session_state(conn: &mut sqlx::PgConnection) -> String {
    const STATE: &str = "SELECT concat_ws(' ', current_setting('lock_timeout'), current_setting('statement_timeout'), \
         current_setting('default_transaction_read_only'), current_setting('client_connection_check_interval', true), \
         current_setting('idle_in_transaction_session_timeout'), current_setting('search_path'), current_user, \
         current_setting('synchronous_commit'), current_setting('enable_seqscan'), current_setting('plan_cache_mode'), \
         ARRAY(SELECT name FROM pg_prepared_statements WHERE name NOT LIKE 'PGBOUNCER%'), \
         ARRAY(SELECT pg_listening_channels()), \
         ARRAY(SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))";
    conn.fetch_one(sqlx::raw_sql(STATE)).await.unwrap().get(0)
}

async fn default_state(sandbox: &Sandbox<Postgres>) -> String {
    let mut fresh = sandbox.pool.connect_options().connect().await.unwrap();
    session_state(&mut fresh).await
}

async fn both_sessions(pool: &PgPool) -> [sqlx::PgTransaction<'static>; 2] {
    [pool.begin().await.unwrap(), pool.begin().await.unwrap()]
}

/// Asserts that neither server session has leftover state.
pub(super) async fn assert_untouched(pool: &PgPool, sandbox: &Sandbox<Postgres>) {
    let default = default_state(sandbox).await;
    for mut session in both_sessions(pool).await {
        assert_eq!(session_state(&mut session).await, default);
        session.rollback().await.unwrap();
    }
}

/// Other clients of the pooler, which keep checking their sessions. Each check also drops the unnamed statement, so a
/// query fails if it is prepared and run outside a transaction.
pub(super) struct Neighbors(JoinSet<()>);

impl Neighbors {
    pub(super) async fn start(sandbox: &Sandbox<Postgres>) -> Self {
        let (mut tasks, default) = (JoinSet::new(), default_state(sandbox).await);
        for default in [default.clone(), default] {
            let mut conn = through_pooler(sandbox).connect().await.unwrap();
            tasks.spawn(async move {
                loop {
                    assert_eq!(session_state(&mut conn).await, default);
                }
            });
        }
        Self(tasks)
    }

    pub(super) fn assert_undisturbed(mut self) {
        self.0.try_join_next().transpose().unwrap();
    }
}

#[tokio::test]
async fn messages_are_processed_once_and_the_sessions_stay_untouched() {
    let (log, _guard) = EventLog::of_thread();
    let sandbox = Postgres::fresh(2).await;
    let neighbors = Neighbors::start(&sandbox).await;
    let pool = pool(through_pooler(&sandbox));
    let old = "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at) \
               SELECT 'old-' || n, 'billing', now() - interval '20 days' FROM generate_series(1, 100) n";
    sandbox.run(old).await;
    let (source, record) = Recorded::new(sandbox.broker.queue("orders"));
    for n in 1..=450 {
        let copies = if n % 9 == 0 { 2 } else { 1 };
        sandbox
            .broker
            .publish_copies("orders", order(&format!("c14-{n}")), copies);
    }
    let running = builder(pool.clone())
        .source("orders", source)
        .serve(charge::handler())
        .behind_transaction_pooler()
        .retention(
            Retention::default().purge(
                PurgePolicy::default()
                    .rows(20)
                    .interval(Duration::from_secs(1)),
            ),
        )
        .start()
        .await;
    // Other clients get a session even while the inbox has a backlog.
    eventually("the first ack", || {
        std::future::ready(!record.acks().is_empty())
    })
    .await;
    let mut other = through_pooler(&sandbox).connect().await.unwrap();
    other.execute(sqlx::raw_sql("SELECT 1")).await.unwrap();
    assert!(
        record.acks().len() < 450,
        "another client waited for the backlog"
    );
    sandbox.until_acked().await;
    eventually("expired rows are purged", || async {
        sandbox.claims_total().await == 450
    })
    .await;
    running.stop().await;
    assert_eq!(record.acks().len(), 500);
    assert_eq!(record.nacks(), 0);
    assert_eq!(sandbox.ledger_total().await, 450);
    assert_eq!(sandbox.balance("acc-1").await, 45_000);
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
    let told = log.text();
    let mut of_these = told.lines().filter(|line| line.contains("c14-"));
    assert_eq!(
        of_these.find(|line| line.contains("prepared statement")),
        None
    );
    assert_untouched(&pool, &sandbox).await;
    neighbors.assert_undisturbed();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_is_counted_and_a_handlers_commit_is_reported() {
    let sandbox = Postgres::fresh(2).await;
    let neighbors = Neighbors::start(&sandbox).await;
    let pool = pool(through_pooler(&sandbox));
    // The broker has no delays, so failed messages are parked.
    let source = sandbox
        .broker
        .queue("orders")
        .with_capabilities(Capabilities::new().counts_nacks(false));
    let inbox = builder(pool.clone())
        .source("orders", source)
        .retry(
            RetryPolicy::default()
                .first_delay(Duration::from_millis(20))
                .max_delay_in_memory(Duration::from_millis(1)),
        )
        .poll_interval(Duration::from_millis(50))
        .serve(charge::handler())
        .serve(second_time_lucky::handler())
        .serve(commit::handler())
        .behind_transaction_pooler()
        .build()
        .await
        .unwrap();
    for n in 0..20 {
        sandbox.publish(order(&format!("m-{n}")));
        sandbox.publish(order(&format!("flaky-{n}")).message_type("Flaky"));
    }
    sandbox.publish(order("escaping").message_type("Escaping"));
    let running = Running::start(inbox);
    sandbox.until_acked().await;
    sandbox
        .deliver(order("escaping").message_type("Escaping"))
        .await;
    sandbox.until_count(41, "ledger").await;
    let waiting = "inbox_messages";
    sandbox.until_count(0, waiting).await;
    running.stop().await;
    for n in 0..20 {
        sandbox.assert_stored_once(&format!("m-{n}")).await;
        sandbox.assert_stored_once(&format!("flaky-{n}")).await;
        assert_eq!(sandbox.attempts(&format!("flaky-{n}")).await, 0);
    }
    // The handler committed its own transaction, so an operator must review it.
    sandbox.assert_stored_once("escaping").await;
    assert_eq!(sandbox.dead_letters().await, ["handler_committed"]);
    let told = sandbox.dead_letter_texts().await.concat();
    assert!(
        told.contains("ended the inbox transaction itself"),
        "{told}"
    );
    assert_untouched(&pool, &sandbox).await;
    neighbors.assert_undisturbed();
}

/// Runs admin operations concurrently, so that clients switch between server sessions.
#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_inspected_replayed_and_discarded() {
    const LETTERS: usize = 12;
    let sandbox = Postgres::fresh(2).await;
    let pool = pool(through_pooler(&sandbox));
    let admin = Admin::open(pool.clone(), &Tables::default())
        .await
        .unwrap()
        .as_operator("ada");
    let letters = admin.dead_letters();

    let start = async |is_repaired: bool| {
        let builder = builder(pool.clone())
            .concurrency(2)
            .source("orders", sandbox.broker.queue("orders"))
            .fast_polls()
            .behind_transaction_pooler();
        let builder = if is_repaired {
            builder.serve(charge::handler())
        } else {
            builder.serve(reject::handler())
        };
        builder.start().await
    };
    let running = start(false).await;
    for n in 0..LETTERS {
        sandbox.publish(order(&format!("m-{n}")));
    }
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["rejected"; LETTERS]);

    let running = start(true).await;
    let query = Filter::new().all_consumers();
    assert_eq!(letters.count(&query).await.unwrap(), LETTERS as u64);
    let page = letters.list(&query.clone().limit(5)).await.unwrap();
    assert_eq!(page.entries.len(), 5);
    let acts = (0..4).map(|place| {
        let (letters, page) = (admin.dead_letters(), page.clone());
        tokio::spawn(async move {
            let mut discarded = 0;
            for entry in &page.entries {
                let shown = letters.get(entry.id).await;
                match shown {
                    Ok(shown) => assert_eq!(*shown.payload, *order("any").payload),
                    Err(error) => {
                        assert!(
                            matches!(error, AdminError::DeadLetterNotFound { .. }),
                            "{error}"
                        );
                    }
                }
                let key = entry.message_id.as_deref().unwrap();
                if (key == "m-9" || key == "m-8") && place > 1 {
                    discarded += usize::from(letters.discard(entry.id).await.is_ok());
                } else if key != "m-9" && key != "m-8" {
                    letters.replay(entry.id).await.unwrap();
                }
            }
            discarded
        })
    });
    let mut discarded = 0;
    for act in futures_util::future::join_all(acts).await {
        discarded += act.unwrap();
    }
    assert_eq!(discarded, 2);
    let totals = letters.replay_all(&query, |_| ()).await.unwrap();
    assert_eq!(totals.changed, LETTERS as u64 - 5);
    eventually("the replayed messages are processed", || async {
        sandbox.ledger_total().await == LETTERS as i64 - 2
    })
    .await;
    assert_eq!(letters.count(&query).await.unwrap(), 0);
    running.stop().await;
    for n in (0..LETTERS).filter(|n| *n != 8 && *n != 9) {
        sandbox.assert_stored_once(&format!("m-{n}")).await;
    }
    assert_untouched(&pool, &sandbox).await;
}

/// A pooler can be added after startup. That can stop processing, but loses and repeats nothing.
#[tokio::test(flavor = "multi_thread")]
async fn an_undeclared_pooler_loses_no_message() {
    let sandbox = Postgres::fresh(CLIENTS).await;
    // Connections are never reused, so after the switch all of them go through the pooler.
    let pool = PgPoolOptions::new()
        .max_connections(CLIENTS)
        .after_release(|_, _| Box::pin(std::future::ready(Ok(false))))
        .connect_lazy_with(PgConnectOptions::clone(&sandbox.pool.connect_options()));
    let build = |pool: &PgPool| builder(pool.clone()).register(charge::handler()).build();
    let (pooled, direct) = (
        build(&pool).await.unwrap(),
        build(&sandbox.pool).await.unwrap(),
    );
    pool.set_connect_options(through_pooler(&sandbox));
    let deliveries = (0..12).map(async |n| {
        let message = order(&format!("m-{}", n / 2));
        let is_finished = async |inbox: &Inbox<Postgres>| {
            !matches!(
                inbox.process(message.clone()).await.unwrap(),
                Outcome::Retry(_)
            )
        };
        if !is_finished(&pooled).await {
            eventually("the redelivery is finished", || is_finished(&direct)).await;
        }
    });
    futures_util::future::join_all(deliveries).await;
    for n in 0..6 {
        sandbox.assert_stored_once(&format!("m-{n}")).await;
    }
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_incompatible_with_a_pooler_are_rejected_with_a_fix() {
    let sandbox = Postgres::fresh(2).await;
    let cached = through_pooler(&sandbox).statement_cache_capacity(100);
    let inbox = || builder(pool(cached.clone())).register(charge::handler());
    let mut cases = vec![(inbox(), ".behind_transaction_pooler()")];
    if environment("PGBOUNCER_URL").contains("statement-cache-capacity=0") {
        cases.push((
            inbox().behind_transaction_pooler(),
            ".statement_cache_capacity(0)",
        ));
    }
    for (inbox, remedy) in cases {
        let refused = inbox.build().await.unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        assert!(refused.problems()[0].contains(remedy), "{refused}");
    }
    assert_untouched(&pool(cached), &sandbox).await;
}

#[inbox_handler(consumer = "billing", on = "Escaping")]
async fn roll_back_and_charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    (&mut **tx).execute(sqlx::raw_sql("ROLLBACK")).await?;
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test]
async fn the_option_works_on_a_direct_connection_and_a_write_after_rollback_is_not_repeated() {
    let sandbox = Postgres::fresh(CLIENTS).await;
    let inbox = builder(sandbox.pool.clone())
        .source("orders", sandbox.broker.queue("orders"))
        .register(charge::handler())
        .register(roll_back_and_charge::handler());
    let running = inbox.behind_transaction_pooler().start().await;
    for _ in 0..2 {
        sandbox.deliver(order("m-1")).await;
        sandbox.deliver(order("m-2").message_type("Escaping")).await;
    }
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
    assert_eq!(sandbox.ledger_total().await, 2);
    assert_eq!(sandbox.dead_letters().await, ["escaped_writes"]);
}

#[inbox_handler(consumer = "billing")]
async fn record_commit_level(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
) -> Result<(), HandlerError> {
    let level: String = (&mut **tx)
        .fetch_one("SHOW synchronous_commit")
        .await?
        .get(0);
    bill!(Postgres, order, level, tx);
    Ok(())
}

#[tokio::test]
async fn a_neighbors_setting_is_neither_inherited_nor_reset() {
    let sandbox = Postgres::fresh(2).await;
    let pool = pool(through_pooler(&sandbox));
    for mut session in both_sessions(&pool).await {
        session
            .execute("SET synchronous_commit = remote_write")
            .await
            .unwrap();
        session.commit().await.unwrap();
    }
    let inbox = builder(pool.clone()).register(record_commit_level::handler());
    let inbox = inbox.behind_transaction_pooler().build().await.unwrap();
    assert_eq!(inbox.process(order("m-1")).await, Ok(Outcome::Processed));
    assert_eq!(
        sandbox.count("ledger WHERE msg_id <> 'remote_write'").await,
        1
    );
    for mut session in both_sessions(&pool).await {
        assert!(session_state(&mut session).await.contains("remote_write"));
    }
}

#[inbox_handler(consumer = "batches", batch(max = 4))]
async fn in_batches(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    for order in &orders {
        bill!(Postgres, **order, order.id(), tx);
    }
    Ok(())
}

#[inbox_handler(consumer = "shared", messages_per_transaction = 4)]
async fn shared(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

#[inbox_handler(consumer = "stored", mode = "stored", order_by = "payload:/account")]
async fn stored(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

#[inbox_handler(consumer = "timed", created_at = "header:created-at")]
async fn timed(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_shared_transactions_stored_mode_and_creation_times_work_among_neighbors() {
    let sandbox = Postgres::fresh(2).await;
    let neighbors = Neighbors::start(&sandbox).await;
    let pool = pool(through_pooler(&sandbox));
    let now = sandbox
        .pool
        .fetch_one("SELECT to_json(now()) #>> '{}'")
        .await;
    let now: String = now.unwrap().get(0);
    for n in 0..8 {
        // The id has the characters that delimit a statement's arguments.
        let message = order(&format!(r#"{n}',$1)"\]"#)).header("created-at", now.clone());
        sandbox.broker.publish_copies("orders", message, 2);
    }
    let inbox = builder(pool.clone())
        .concurrency(4)
        .source("orders", sandbox.broker.queue("orders"))
        .register(in_batches::handler())
        .register(shared::handler())
        .register(stored::handler())
        .register(timed::handler())
        .fast_polls();
    let running = inbox.behind_transaction_pooler().start().await;
    let monitor = running.monitor();
    sandbox.until_acked().await;
    sandbox.until_count(32, "inbox_processed_messages").await;
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 32);
    assert_eq!(monitor.total().infrastructure, 0);
    assert_untouched(&pool, &sandbox).await;
    neighbors.assert_undisturbed();
}

#[inbox_handler(consumer = "billing", timeout = "1s", max_attempts = 1)]
async fn sleep_on_the_server(_order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    tx.execute("SELECT pg_sleep(600)").await.map(drop)
}

/// Two such statements occupy all of the pooler's sessions, and PostgreSQL 13 needs another to cancel them.
#[tokio::test]
async fn statements_that_outlast_their_handlers_are_ended_and_counted() {
    let sandbox = Postgres::fresh(2).await;
    for id in ["m-1", "m-2"] {
        sandbox.publish(order(id));
    }
    let inbox = builder(pool(through_pooler(&sandbox)))
        .source("orders", sandbox.broker.queue("orders"))
        .register(sleep_on_the_server::handler())
        .behind_transaction_pooler();
    let running = inbox.start().await;
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"; 2]);
}

#[inbox_handler(consumer = "billing")]
async fn call_and_publish(order: OrderPlaced, steps: Steps<Postgres>) -> Result<(), sqlx::Error> {
    let key = steps
        .run("call", async |key| Ok::<_, sqlx::Error>(key))
        .await?;
    let mut tx = steps.begin().await;
    tx.publish("charges", &key)
        .key(order.account)
        .await
        .map(drop)
}

#[tokio::test]
async fn steps_outbox_and_relay_work_and_leave_the_sessions_untouched() {
    let sandbox = Postgres::fresh(2).await;
    let neighbors = Neighbors::start(&sandbox).await;
    let pool = pool(through_pooler(&sandbox));
    let next = MemoryBroker::new();
    for n in 1..=10 {
        sandbox
            .broker
            .publish_copies("orders", order(&format!("m-{n}")), 2);
    }
    let inbox = builder(pool.clone())
        .concurrency(3)
        .source("orders", sandbox.broker.queue("orders"))
        .register(call_and_publish::handler())
        .relay(next.clone())
        .behind_transaction_pooler();
    let running = inbox.start().await;
    let monitor = running.monitor();
    sandbox.until_acked().await;
    eventually("all are sent", || async {
        monitor.relay().unwrap().sent == 10
    })
    .await;
    running.stop().await;
    assert_eq!(
        (next.queue_state("charges").ready, monitor.health().alerts),
        (10, vec![])
    );
    assert_untouched(&pool, &sandbox).await;
    neighbors.assert_undisturbed();
}

#[tokio::test]
async fn a_local_message_is_delivered() {
    let sandbox = Postgres::fresh(2).await;
    let neighbors = Neighbors::start(&sandbox).await;
    let running = Inbox::builder(pool(through_pooler(&sandbox)))
        .behind_transaction_pooler()
        .fast_polls()
        .source("billing", SourceConfig::local())
        .register(charge::handler())
        .start()
        .await;
    let mut tx = sandbox.pool.begin().await.unwrap();
    let message = tx.publish_bytes("billing", order("m-1").payload).id("m-1");
    message
        .local()
        .key("ada")
        .message_type("OrderPlaced")
        .await
        .unwrap();
    tx.commit().await.unwrap();
    sandbox.until_count(1, "ledger").await;
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
    neighbors.assert_undisturbed();
}
