//! An inbox that exports Prometheus metrics and OpenTelemetry traces. It needs no servers.
//!
//! ```text
//! cargo run -p observed
//! curl http://127.0.0.1:9464/metrics
//! ```
//!
//! This directory also has Prometheus alert rules (`alerts.yml`) and a Grafana dashboard (`grafana.json`).

#[cfg(test)]
mod tests;
mod traces;

use std::path::Path;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::routing::get;
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::extract::Attempt;
use inbox_runtime::{
    BoxError, Envelope, HandlerError, Inbox, InboxBuilder, Tx, inbox_handler, shutdown_signal,
};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{Sqlite, SqlitePool};
use tokio::net::TcpListener;

const ADDRESS: &str = "127.0.0.1:9464";

/// Charges an order. Some orders fail once, and some are rejected.
#[inbox_handler(consumer = "billing", from = "orders")]
async fn charge(
    order: u64,
    tx: &mut Tx<Sqlite>,
    Attempt(attempt): Attempt,
) -> Result<(), HandlerError> {
    match (order % 10, attempt) {
        (3, 1) => Err("the bank is slow".into()),
        (7, _) => Err(HandlerError::reject("the account is closed")),
        _ => Ok(tx.publish("charges", &order).await.map(drop)?),
    }
}

#[inbox_handler(consumer = "receipts", from = "charges")]
async fn write_receipt(_order: u64, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

/// Installs the exporter and returns the `/metrics` route. Call this before `build()`.
fn export_metrics() -> Result<Router, BoxError> {
    let parts_of_retention = Matcher::Full("inbox.duplicate.retention_used".to_owned());
    let exporter = PrometheusBuilder::new()
        .with_recommended_naming(true)
        .set_buckets(&[
            0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 1.5, 2.5, 5.0, 10.0, 30.0, 60.0,
            600.0,
        ])?
        .set_buckets_for_metric(parts_of_retention, &[0.01, 0.1, 0.25, 0.5, 0.75, 1.0])?
        .install_recorder()?;
    let upkeep = exporter.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_secs(5)).await;
            upkeep.run_upkeep();
        }
    });
    Ok(Router::new().route("/metrics", get(async move || exporter.render())))
}

fn configure(pool: SqlitePool, broker: &MemoryBroker) -> InboxBuilder<Sqlite> {
    // Like RabbitMQ, these queues cannot delay a redelivery, so a failed message is parked in the database.
    let queue = |name| broker.queue(name).with_capabilities(Capabilities::new());
    Inbox::builder(pool)
        .source("orders", queue("orders"))
        .source("charges", queue("charges"))
        .relay(broker.clone())
        .propagator(traces::propagator())
        .migrate_on_start()
}

async fn open(folder: &Path) -> sqlx::Result<SqlitePool> {
    let file = SqliteConnectOptions::new()
        .filename(folder.join("observed.db"))
        .create_if_missing(true);
    SqlitePool::connect_with(file.journal_mode(SqliteJournalMode::Wal)).await
}

/// Sends an order that starts a new trace, whose id ends in the order's number. Every fifth order is sent twice.
fn send_order(broker: &MemoryBroker, number: u64) {
    let mut order = Envelope::new(number.to_string())
        .id(format!("order-{number}"))
        .header("traceparent", format!("00-{number:032}-{number:016}-01"));
    order.published_at = Some(SystemTime::now());
    broker.publish_copies(
        "orders",
        order,
        if number.is_multiple_of(5) { 2 } else { 1 },
    );
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing::subscriber::set_global_default(traces::subscriber(|span| {
        let (ids, parent) = (span.span_context, span.parent_span_id);
        println!(
            "trace {}  span {}  parent {parent}  {}",
            ids.trace_id(),
            ids.span_id(),
            span.name
        );
    }))?;
    let (metrics, listener) = (export_metrics()?, TcpListener::bind(ADDRESS).await?);
    println!("Serving metrics at http://{ADDRESS}/metrics. Press Ctrl-C to stop.");

    let (folder, broker) = (tempfile::tempdir()?, MemoryBroker::new());
    let inbox = configure(open(folder.path()).await?, &broker);
    let inbox = inbox
        .register(charge::handler())
        .register(write_receipt::handler())
        .build()
        .await?;
    tokio::spawn(async move {
        for number in 1..u64::MAX {
            send_order(&broker, number);
            tokio::time::sleep(Duration::from_secs(1)).await;
            broker.clear_log();
        }
    });
    let server = axum::serve(listener, metrics).with_graceful_shutdown(shutdown_signal());
    let server = tokio::spawn(server.into_future());
    let stop_server = async {
        shutdown_signal().await;
        // Without a limit, a client that has stalled would hold up the shutdown forever.
        let _ = tokio::time::timeout(Duration::from_secs(5), server).await;
    };
    inbox.run_until(stop_server).await;
    Ok(())
}
