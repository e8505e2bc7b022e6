//! After a crash, PostgreSQL reuses lost transaction ids. A copy's claim can then have the id of our lost attempt.

use std::collections::HashMap;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::script::{Script, run};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, order,
};
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Tx, inbox_handler};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgPool, Postgres};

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
fn short_timeout_pool(sandbox: &Sandbox<Postgres>) -> PgPool {
    let options: PgConnectOptions = sandbox.url.parse().unwrap();
    PgPoolOptions::new()
        .max_connections(4)
        .acquire_timeout(Duration::from_secs(1))
        .connect_lazy_with(options)
}

/// The maximum number of crashes.
const ROUNDS: usize = 20;

#[tokio::test(flavor = "multi_thread")]
async fn after_a_crash_a_copy_that_reuses_a_lost_transaction_id_is_a_duplicate() {
    const OWN_NUMBER: &str = "SELECT pg_current_xact_id()";
    let (server, sandbox) = lazy_server().await;
    let script = (0..ROUNDS).fold(Script::default(), |script, round| {
        let lost = [run(OWN_NUMBER), run("SELECT pg_sleep(60)")];
        script.once(&id(round), lost)
    });
    // Blocks the second attempt of each message until its copy is processed.
    let (go_on, held) = mpsc::channel::<()>();
    let (held, claims) = (Mutex::new(held), Mutex::new(HashMap::new()));
    let running = Inbox::builder(short_timeout_pool(&sandbox))
        .report_interval(None)
        .source("orders", sandbox.broker.queue("orders"))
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
        .start()
        .await;
    let monitor = running.monitor();
    let mut is_given_again = false;
    for round in 0..ROUNDS {
        let id = id(round);
        let failures = monitor.total().infrastructure;
        sandbox.publish(order(&id));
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
        sandbox.run(&copy).await;
        let number = format!(
            "SELECT xmin::text::bigint FROM inbox_processed_messages WHERE message_id = '{id}'"
        );
        is_given_again = sandbox.number(&number).await == lost;
        go_on.send(()).unwrap();
        sandbox.until_acked().await;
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
