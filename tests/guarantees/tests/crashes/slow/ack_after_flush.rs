//! With acks after a flush, commits share a disk flush, but a server crash never loses the effect of an acked message.
//! This applies only to PostgreSQL, because MariaDB and SQLite flush with every commit.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::script::{Script, Stage, Step, run};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    OrderPlaced, Running, Sandbox, TestDatabase, all_acked, bill, eventually, order,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::MemoryBroker;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Tx, inbox_handler};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgPool, Postgres, Sqlite};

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

fn id(number: usize) -> String {
    format!("m-{number}")
}

/// Starts a server that writes its log only when a session waits for it.
async fn lazy_server() -> (OwnServer, Sandbox<Postgres>) {
    let server = OwnServer::start("postgres");
    let (admin, app) = (server.url("POSTGRES_ADMIN_URL"), server.url("POSTGRES_URL"));
    let admin_pool = PgPool::connect(&admin).await.unwrap();
    for setting in [
        "ALTER SYSTEM SET wal_writer_delay = '10s'",
        "ALTER SYSTEM SET wal_writer_flush_after = 0",
        "ALTER SYSTEM SET fsync = on",
        "SELECT pg_reload_conf()",
    ] {
        Postgres::run(&admin_pool, setting).await;
    }
    let sandbox = Sandbox::on_server(&admin, &app, 4).await;
    (server, sandbox)
}

/// Returns a pool that fails quickly while the server is down.
fn impatient_pool(sandbox: &Sandbox<Postgres>) -> PgPool {
    let options: PgConnectOptions = sandbox.url.parse().unwrap();
    PgPoolOptions::new()
        .max_connections(4)
        .acquire_timeout(Duration::from_secs(1))
        .connect_lazy_with(options)
}

/// Starts two workers that ack after a flush.
async fn start(sandbox: &Sandbox<Postgres>, broker: &MemoryBroker, script: Script) -> Running {
    let inbox = Inbox::builder(impatient_pool(sandbox))
        .report_interval(None) // A report would flush the log.
        .source("orders", broker.queue("orders"))
        .serve(charge::handler())
        .state(script)
        .concurrency(2)
        .prefetch(500)
        .ack_after_flush()
        .build()
        .await
        .unwrap();
    Running::start(inbox)
}

fn acks(broker: &MemoryBroker) -> HashMap<String, usize> {
    let mut acks = HashMap::new();
    for settled in broker.settled() {
        if settled.disposition == Disposition::Ack {
            *acks
                .entry(settled.message_id.unwrap_or_default())
                .or_default() += 1;
        }
    }
    acks
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_crash_loses_no_effect_of_an_acked_message() {
    let (server, sandbox) = lazy_server().await;
    let broker = MemoryBroker::new();
    let running = start(&sandbox, &broker, Script::default()).await;
    let mut published = 0;
    for round in 1..=2 {
        // Far more messages than fit between two flushes, including some duplicates.
        for number in published..published + 600 {
            let copies = if number % 7 == 0 { 2 } else { 1 };
            broker.publish_copies("orders", order(&id(number)), copies);
        }
        published += 600;
        eventually("some are acked", || async {
            acks(&broker).len() >= published - 600 + 100 * round
        })
        .await;
        server.crash();
        let acked = acks(&broker);
        assert!(acked.len() < published, "the crash came too late");
        server.again();
        let stored = Postgres::texts(&sandbox.pool, "SELECT msg_id FROM ledger").await;
        for id in acked.keys() {
            assert!(stored.contains(id), "{id} was acked and is lost");
        }
    }
    all_acked(&broker).await;
    let all = i64::try_from(published).unwrap();
    assert_eq!(sandbox.ledger_total().await, all);
    assert_eq!(sandbox.claims_total().await, all);
    assert_eq!(sandbox.balance("acc-1").await, 100 * all);
    assert_eq!(acks(&broker).len(), published);
    let letters = sandbox.dead_letters().await;
    assert!(letters.is_empty(), "{letters:?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_message_does_not_wait_for_another_to_be_durable() {
    let (server, sandbox) = lazy_server().await;
    let broker = MemoryBroker::new();
    let running = start(&sandbox, &broker, Script::default()).await;
    for number in 0..5 {
        broker.publish("orders", order(&id(number)));
        all_acked(&broker).await;
    }
    server.crash();
    server.again();
    assert_eq!(sandbox.ledger_total().await, 5);
    running.stop().await;
}

/// The maximum number of lost sessions.
const ROUNDS: usize = 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_session_lost_before_the_flush_does_not_ack_on_the_flush_of_another_session() {
    let sandbox = Postgres::fresh(4).await;
    let claims = Arc::new(Mutex::new(HashMap::<String, usize>::new()));
    let seen = Arc::clone(&claims);
    // The tenth message of each round kills its session while earlier commits are still unflushed.
    let script = (0..ROUNDS).fold(Script::default(), |script, round| {
        script.once(
            &id(round * 20 + 9),
            [
                Step::Sleep(Duration::from_millis(5)),
                run("SELECT pg_terminate_backend(pg_backend_pid())"),
            ],
        )
    });
    let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| {
        builder
            .prefetch(64)
            .messages_per_transaction(1)
            .ack_after_flush()
            .on_fail_point(move |step, id| {
                if step == FailPoint::BeforeClaim {
                    *seen.lock().unwrap().entry(id.to_owned()).or_default() += 1;
                }
            })
    })
    .await;
    // On a busy machine, a timed flush can happen just before the tenth message, so this may take several rounds.
    let mut is_one_looked_up_again = false;
    for round in 0..ROUNDS {
        let numbers = round * 20..(round + 1) * 20;
        for number in numbers.clone() {
            stage.publish(&id(number));
        }
        all_acked(&stage.broker).await;
        for number in numbers.clone() {
            let id = id(number);
            sandbox.assert_stored_once(&id).await;
            assert_eq!(stage.acks(&id), 1, "{id}");
        }
        let claims = claims.lock().unwrap();
        is_one_looked_up_again |= numbers.take(9).any(|number| claims[&id(number)] == 2);
        if is_one_looked_up_again {
            break;
        }
    }
    stage.stop().await;
    assert!(
        is_one_looked_up_again,
        "no earlier message was looked up again: {:?}",
        claims.lock().unwrap()
    );
}

/// After a crash, the server reuses lost transaction ids. A copy's claim can then have the id of our lost attempt.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_crash_a_copy_that_reuses_a_lost_transaction_id_is_a_duplicate() {
    const OWN_NUMBER: &str = "SELECT pg_current_xact_id()";
    let (server, sandbox) = lazy_server().await;
    let broker = MemoryBroker::new();
    let script = (0..ROUNDS).fold(Script::default(), |script, round| {
        let lost = [run(OWN_NUMBER), run("SELECT pg_sleep(60)")];
        script.once(&id(round), lost)
    });
    // Blocks the second attempt of each message until its copy is processed.
    let (go_on, held) = mpsc::channel::<()>();
    let (held, claims) = (Mutex::new(held), Mutex::new(HashMap::new()));
    let inbox = Inbox::builder(impatient_pool(&sandbox))
        .report_interval(None)
        .source("orders", broker.queue("orders"))
        .serve(charge::handler())
        .state(script.clone())
        .concurrency(1)
        .on_fail_point(move |step, id| {
            if step != FailPoint::BeforeClaim {
                return;
            }
            let claims = &mut *claims.lock().unwrap();
            let times = claims.entry(id.to_owned()).or_insert(0);
            *times += 1;
            if *times == 2 {
                let _ = tokio::task::block_in_place(|| held.lock().unwrap().recv());
            }
        })
        .build()
        .await
        .unwrap();
    let monitor = inbox.monitor();
    let running = Running::start(inbox);
    let mut is_given_again = false;
    for round in 0..ROUNDS {
        let id = id(round);
        let failures = monitor.total().infrastructure;
        broker.publish("orders", order(&id));
        eventually("the handler has a transaction id", || async {
            !script.answers(&id).is_empty()
        })
        .await;
        server.crash();
        eventually("the attempt is over", || async {
            monitor.total().infrastructure > failures
        })
        .await;
        server.again();
        let lost: i64 = script.answers(&id)[0].parse().unwrap();
        let copy = format!(
            "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('{id}', 'billing')"
        );
        Postgres::run(&sandbox.pool, &copy).await;
        let number = format!(
            "SELECT xmin::text::bigint FROM inbox_processed_messages WHERE message_id = '{id}'"
        );
        is_given_again = Postgres::number(&sandbox.pool, &number).await == lost;
        go_on.send(()).unwrap();
        all_acked(&broker).await;
        assert_eq!(script.runs(&id), 1);
        assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
        // Otherwise the server had already persisted the transaction id, and another round is needed.
        if is_given_again {
            break;
        }
    }
    drop(go_on);
    running.stop().await;
    assert!(is_given_again, "no transaction id was reused");
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_flushes_and_acks_finished_messages() {
    let sandbox = Postgres::fresh(4).await;
    let broker = MemoryBroker::new();
    let script = Script::default().always(&id(40), [Step::Sleep(Duration::from_millis(300))]);
    let running = start(&sandbox, &broker, script).await;
    for number in 0..400 {
        broker.publish("orders", order(&id(number)));
    }
    eventually("some are done", || async {
        sandbox.ledger_total().await >= 50
    })
    .await;
    running.stop().await;
    let acked = acks(&broker);
    let done = sandbox.ledger_total().await;
    assert_eq!(i64::try_from(acked.len()).unwrap(), done);
}

#[tokio::test]
async fn a_database_that_flushes_every_commit_rejects_the_option() {
    let sandbox = Sqlite::fresh(2).await;
    let broker = MemoryBroker::new();
    let refused = Inbox::builder(sandbox.pool.clone())
        .source("orders", broker.queue("orders"))
        .ack_after_flush()
        .build()
        .await
        .unwrap_err();
    assert!(
        refused
            .problems()
            .iter()
            .any(|problem| problem.contains("ack_after_flush() requires PostgreSQL")),
        "{refused}"
    );
}
