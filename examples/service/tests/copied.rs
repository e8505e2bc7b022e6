//! Checks that the README and the guide show this example's code, and that it behaves as they describe.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::process::Stdio;

use inbox_guarantees::{TestDatabase as _, eventually};
use inbox_runtime::testing::TimeLimit;
use sqlx::Postgres;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

#[test]
fn readme_and_guide_show_these_files() {
    let readme = include_str!("../../../README.md");
    let guide = include_str!("../../../inbox-runtime/docs/guide/01-getting-started.md");
    let testing = include_str!("../../../inbox-runtime/docs/guide/03-testing.md");
    for (file, from, pages) in [
        (
            include_str!("../src/main.rs"),
            "use std",
            &[readme, guide][..],
        ),
        (
            include_str!("../src/bin/send-order.rs"),
            "use std",
            &[guide],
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
fn the_readme_quotes_a_real_error_and_a_real_test() {
    let readme = include_str!("../../../README.md");
    for (fence, original) in [
        (
            "```text\n",
            include_str!("../../../tests/macro/ui/body/commit_in_handler.stderr"),
        ),
        ("```rust,ignore\n", include_str!("../src/tests.rs")),
    ] {
        let (_, quoted) = readme.split_once(fence).unwrap();
        for line in quoted.lines().take_while(|line| *line != "```") {
            assert!(original.contains(line), "not found: {line}");
        }
    }
}

#[tokio::test]
async fn an_order_that_is_sent_twice_is_charged_once_and_sigterm_stops_the_service() {
    let sandbox = Postgres::fresh(1).await;
    let mut service = Command::new(env!("CARGO_BIN_EXE_service"))
        .env("DATABASE_URL", &sandbox.url)
        .env_remove("RUST_LOG")
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut log = BufReader::new(service.stdout.take().unwrap()).lines();
    let mut until_logged = async |word: &str| {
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
    };
    until_logged("consuming").await;
    for id in ["order-1", "order-1", "order-2"] {
        let sent = Command::new(env!("CARGO_BIN_EXE_send-order"))
            .arg(id)
            .status();
        assert!(sent.await.unwrap().success());
    }
    eventually("the last order", || async {
        sandbox.claims("order-2").await == 1
    })
    .await;

    let id = service.id().unwrap().to_string();
    Command::new("kill")
        .args(["-TERM", &id])
        .status()
        .await
        .unwrap();
    until_logged("stopped").await;
    assert!(service.wait().await.unwrap().success());
    assert_eq!(
        Postgres::number(&sandbox.pool, "SELECT count(*) FROM charges").await,
        2
    );
}
