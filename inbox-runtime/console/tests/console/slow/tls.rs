//! The CLI and an inbox on databases that require TLS and a client certificate. Only `cli` enables sqlx's TLS here.

use std::time::Duration;

use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, environment, eventually, order,
};
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::{MySql, Postgres};

use crate::cli::inbox;

#[inbox_handler(consumer = "billing", timeout = "10m")]
async fn on_postgres(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing", timeout = "10m")]
async fn on_mysql(
    order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
) -> Result<(), HandlerError> {
    sqlx::raw_sql("SET innodb_lock_wait_timeout = 600")
        .execute(&mut *tx)
        .await?;
    bill!(MySql, order, id, tx);
    Ok(())
}

async fn the_cli_verifies_both_sides(url: &str) {
    inbox(url, "migrate", 0).await;
    for (right, wrong, reason) in [
        ("/ca.", "/other-ca.", "UnknownIssuer"),
        ("127.0.0.1", "localhost", "not valid for name"),
        // A connection reset can overtake the server's alert.
        ("/client.", "/other-client.", "cannot connect"),
    ] {
        let error = inbox(&url.replace(right, wrong), "migrate", 2).await;
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

/// Canceling a statement takes a connection outside the pool. `waiting` counts the handler's blocked statements.
async fn processes_and_cancels<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    builder: InboxBuilder<Db>,
    waiting: &str,
    while_running: impl Future<Output = ()>,
) {
    let builder = builder
        .source("orders", sandbox.broker.queue("orders"))
        .concurrency(1)
        .shutdown_timeout(Duration::ZERO);
    let running = builder.start().await;
    sandbox.publish(order("m-1"));
    eventually("it is billed", || async {
        sandbox.ledger_rows("m-1").await == 1
    })
    .await;
    while_running.await;

    let holder = sandbox.another_pool(1).await;
    Db::run(&holder, "BEGIN; UPDATE accounts SET balance = 0").await;
    sandbox.publish(order("m-2"));
    let waiting = async || sandbox.number(waiting).await;
    eventually("the handler waits", || async { waiting().await == 1 }).await;
    running.stop().await;
    eventually("it is canceled", || async { waiting().await == 0 }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_connection_to_postgres_uses_the_certificates() {
    let server = OwnServer::start_with("postgres", "SERVICES_TLS", "1");
    let (url, at) = (server.url("POSTGRES_URL"), environment("TLS_CERTIFICATES"));
    let url = format!(
        "{url}?sslmode=verify-full&sslrootcert={at}/ca.pem&sslcert={at}/client.pem&sslkey={at}/client.key"
    );
    the_cli_verifies_both_sides(&url).await;

    let sandbox = Sandbox::on_server(&server.url("POSTGRES_ADMIN_URL"), &url, 6).await;
    let builder = sandbox
        .builder()
        .register(on_postgres::handler())
        .listen_notify();
    let listeners = "pg_stat_activity WHERE query LIKE 'LISTEN%'";
    let listens = sandbox.until_count(1, listeners);
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    processes_and_cancels(&sandbox, builder, waiting, listens).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_connection_to_mysql_uses_the_certificates() {
    let server = OwnServer::start_with("mysql", "SERVICES_TLS", "1");
    let (url, at) = (server.url("MYSQL_URL"), environment("TLS_CERTIFICATES"));
    let url = format!(
        "{url}?ssl-mode=verify_identity&ssl-ca={at}/ca.pem&ssl-cert={at}/client.pem&ssl-key={at}/client.key"
    );
    the_cli_verifies_both_sides(&url).await;

    let sandbox = Sandbox::on_mysql_server(&url, 6).await;
    let builder = sandbox.builder().register(on_mysql::handler());
    let waiting =
        "SELECT count(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE 'UPDATE accounts%'";
    processes_and_cancels(&sandbox, builder, waiting, async {}).await;
}
