//! Checks that the README, the page on crates.io and the guide show this example's code, and that it behaves as they
//! describe.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::process::Stdio;

use inbox_guarantees::{DROP_INBOX_TABLES, TestDatabase as _, eventually};
use inbox_runtime::testing::TimeLimit;
use lapin::options::{BasicPublishOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use sqlx::Postgres;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{ChildStdout, Command};

#[test]
fn readme_and_guide_show_these_files() {
    let readme = include_str!("../../../README.md");
    let crates_io = include_str!("../../../docs/crates-io.md");
    let guide = include_str!("../../../inbox-runtime/docs/guide/getting-started.md");
    let testing = include_str!("../../../inbox-runtime/docs/guide/testing.md");
    for (file, from, pages) in [
        (
            include_str!("../src/main.rs"),
            "use std",
            &[readme, crates_io, guide][..],
        ),
        (include_str!("../src/tests.rs"), "#[sqlx::test]", &[testing]),
    ] {
        let code =
            file[file.find(from).unwrap()..].trim_end_matches("\n#[cfg(test)]\nmod tests;\n");
        assert!(
            pages.iter().all(|page| page.contains(code)),
            "not shown:\n{code}"
        );
    }
}

#[test]
fn the_readme_quotes_a_real_error() {
    let original = include_str!("../../../tests/macro/ui/body/commit_in_handler.stderr");
    let (_, quoted) = include_str!("../../../README.md")
        .split_once("```text\n")
        .unwrap();
    for line in quoted.lines().take_while(|line| *line != "```") {
        assert!(original.contains(line), "not found: {line}");
    }
}

/// Declares the queue and sends orders as the tutorial's producer does, without any AMQP property.
async fn produce(channel: &Channel, ids: &[&str]) {
    let durable = QueueDeclareOptions::durable();
    let declared = channel.queue_declare("orders".into(), durable, FieldTable::default());
    declared.await.unwrap();
    for id in ids {
        let body =
            format!(r#"{{"event_id":"{id}","type":"OrderPlaced","account":"ada","cents":1}}"#);
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let sent = channel.basic_publish(
            "".into(),
            "orders".into(),
            options,
            body.as_bytes(),
            properties,
        );
        sent.await.unwrap();
    }
}

async fn until_logged(log: &mut Lines<BufReader<ChildStdout>>, word: &str) {
    let reading = async {
        while let Some(line) = log.next_line().await.unwrap() {
            assert!(!line.contains("ERROR"), "{line}");
            if line.contains(word) {
                return;
            }
        }
        panic!("the service ended before `{word}`");
    };
    let time_limit = TimeLimit::new(std::time::Duration::from_mins(2));
    time_limit.wait_for(reading).await.expect(word);
}

#[tokio::test]
async fn an_order_that_is_sent_twice_is_charged_once_whether_the_producer_starts_first_or_last() {
    let url = std::env::var("AMQP_URL").expect("set AMQP_URL");
    let connection = Connection::connect(&url, ConnectionProperties::default());
    let connection = connection.await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    for earlier in [&["e-1"][..], &[]] {
        let deleted = channel.queue_delete("orders".into(), QueueDeleteOptions::default());
        deleted.await.unwrap();
        if !earlier.is_empty() {
            produce(&channel, earlier).await;
        }
        let sandbox = Postgres::fresh(1).await;
        sandbox.run(DROP_INBOX_TABLES).await;
        let mut service = Command::new(env!("CARGO_BIN_EXE_service"))
            .env("DATABASE_URL", &sandbox.url)
            .env_remove("RUST_LOG")
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut log = BufReader::new(service.stdout.take().unwrap()).lines();
        until_logged(&mut log, "consuming").await;
        produce(&channel, &["e-1", "e-1", "e-2"]).await;
        eventually("the last order", || async {
            sandbox.claims("e-2").await == 1
        })
        .await;

        let id = service.id().unwrap().to_string();
        let killed = Command::new("kill").args(["-TERM", &id]).status();
        killed.await.unwrap();
        until_logged(&mut log, "stopped").await;
        assert!(service.wait().await.unwrap().success());
        assert_eq!(sandbox.count("charges").await, 2);
        assert_eq!(sandbox.count("inbox_dead_letters").await, 0);
    }
}
