//! Runs the example as its documentation describes: on each broker, killing the consumer midway.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::net::TcpListener;
use std::process::Stdio;
use std::sync::LazyLock;

use inbox_guarantees::{Sandbox, TestDatabase as _, eventually};
use sqlx::Postgres;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

/// How many orders are produced.
const COUNT: &str = "300";

/// No other test uses this address, so the port stays free while the consumer is down.
static WEBHOOK_ADDRESS: LazyLock<String> = LazyLock::new(|| {
    let free = TcpListener::bind("127.0.0.77:0").unwrap();
    free.local_addr().unwrap().to_string()
});

fn billing(sandbox: &Sandbox<Postgres>, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_billing"));
    command
        .args(args)
        .env("DATABASE_URL", &sandbox.url)
        .env("WEBHOOK_ADDRESS", &*WEBHOOK_ADDRESS)
        .env(
            "WEBHOOK_SECRET",
            "whsec_b25seSBmb3IgdGhlIGJpbGxpbmcgdGVzdHMu",
        )
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

/// Starts a slow consumer and waits until it is ready.
async fn consume(sandbox: &Sandbox<Postgres>, broker: &str) -> Child {
    let mut consumer = billing(sandbox, &["consume", "--slow", "--broker", broker])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(consumer.stdout.take().unwrap()).lines();
    // Skip any startup warnings.
    loop {
        let line = lines.next_line().await.unwrap().expect("it ended");
        if line.starts_with("consuming ") {
            break;
        }
    }
    tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
    consumer
}

async fn receipts(sandbox: &Sandbox<Postgres>) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM example_receipts")
        .fetch_one(&sandbox.pool)
        .await
        .unwrap()
}

async fn every_order_is_charged_once(broker: &str) {
    let sandbox = Postgres::fresh(2).await;
    let mut consumer = consume(&sandbox, broker).await;
    let mut producer = billing(&sandbox, &["produce", COUNT, "--broker", broker])
        .spawn()
        .unwrap();
    for kills in 1..=2 {
        eventually("some work", || async {
            receipts(&sandbox).await >= 50 * kills
        })
        .await;
        consumer.kill().await.unwrap();
        consumer = consume(&sandbox, broker).await;
    }
    let produced = producer.wait().await.unwrap();
    assert!(produced.success(), "{produced}");
    // On a busy machine, the whole backlog can take longer than one wait allows.
    for count in 1..=COUNT.parse().unwrap() {
        eventually("the next order has its receipt", || async {
            receipts(&sandbox).await >= count
        })
        .await;
    }
    let checked = async || billing(&sandbox, &["check", COUNT]).output().await.unwrap();
    eventually("the check agrees", || async {
        checked().await.status.success()
    })
    .await;
    let printed = String::from_utf8(checked().await.stdout).unwrap();
    assert!(
        printed.ends_with("\nEvery order was charged once and has one receipt.\n"),
        "{printed}"
    );
    consumer.kill().await.unwrap();
}

#[tokio::test]
async fn configuration_errors_are_printed_with_their_fix() {
    let sandbox = Postgres::fresh(2).await;
    let cases: [(&[&str], &str, &str); 4] = [
        (&["produce", "5", "--broker", "pulsar"], "", "--broker nats"),
        (&["produce", "5", "--broker"], "", "--broker needs a name"),
        (
            &["produce", "5", "--broker", "nats"],
            "",
            "export NATS_URL=nats://localhost:4222",
        ),
        (
            &["consume", "--broker", "nats"],
            "mqtt://localhost",
            "NATS_URL: ",
        ),
    ];
    for (args, url, part) in cases {
        let output = billing(&sandbox, args)
            .env("NATS_URL", url)
            .output()
            .await
            .unwrap();
        let printed = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {printed}");
        assert!(printed.contains(part), "{args:?}: {printed}");
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn every_order_is_charged_once_on_rabbitmq() {
        every_order_is_charged_once("rabbitmq").await;
    }

    #[cfg(feature = "kafka")]
    #[tokio::test]
    async fn every_order_is_charged_once_on_kafka() {
        every_order_is_charged_once("kafka").await;
    }

    #[cfg(feature = "sqs")]
    #[tokio::test]
    async fn every_order_is_charged_once_on_sqs() {
        every_order_is_charged_once("sqs").await;
    }

    #[tokio::test]
    async fn every_order_is_charged_once_on_nats() {
        every_order_is_charged_once("nats").await;
    }

    #[tokio::test]
    async fn every_order_is_charged_once_on_redis() {
        every_order_is_charged_once("redis").await;
    }

    #[tokio::test]
    async fn every_order_is_charged_once_on_webhooks() {
        every_order_is_charged_once("webhooks").await;
    }
}
