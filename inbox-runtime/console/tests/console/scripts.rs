//! What scripts and people on call rely on: several ids, ages, the JSON fields and `status --watch`.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::http::Client;
use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::{TestDatabase as _, eventually, on_each_database_tiered, order};
use serde_json::Value;
use sqlx::{ConnectOptions as _, Postgres};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

use crate::cli::{asked, command, inbox, url_of};
use crate::dashboard::serve;
use crate::incident::Incident;

#[tokio::test(flavor = "multi_thread")]
async fn each_id_is_changed_once_even_if_another_is_missing() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, &incident.sandbox.url);
    let first = incident
        .id("inbox_dead_letters WHERE message_id = 'bad-1'")
        .await;
    let second = incident
        .id("inbox_dead_letters WHERE message_id = 'bad-2'")
        .await;
    let slow = incident
        .id("inbox_messages WHERE message_id = 'slow-1'")
        .await;
    incident.world.fix();

    for no_ids in [
        "dead-letters discard",
        "waiting retry",
        "blocked skip",
        "outbox retry",
    ] {
        inbox(url, &format!("{no_ids} --all-consumers --yes"), 2).await;
    }
    let replay = format!("dead-letters replay {second} 0 {first} {second} --force");
    assert!(
        inbox(url, &replay, 1)
            .await
            .contains("consumers `billing`, `invoices`")
    );
    let text = inbox(url, &format!("{replay} --yes"), 1).await;
    assert!(text.contains("2 changed, 0 skipped, 1 failed"), "{text}");
    assert!(text.contains("dead letter 0 does not exist"), "{text}");
    assert_eq!(sandbox.count("inbox_audit").await, 2);
    let other_tenant = inbox(url, &format!("waiting retry {slow} --tenant acme"), 1).await;
    assert!(
        other_tenant.contains("does not match the filter"),
        "{other_tenant}"
    );

    sandbox.until_count(5, "ledger").await;
    incident.running.stop().await;
    sandbox
        .assert_stored_exactly(["ok-1", "loud-1", "bad-1", "bad-2", "ok-2"].map(str::to_owned))
        .await;
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn lists_and_bulk_actions_select_by_age() {
        let incident = Incident::<Db>::new().await;
        let url = &url_of(&incident.sandbox);
        for list in ["dead-letters", "waiting", "blocked", "outbox"] {
            for (period, matches) in [("--since 1h", true), ("--until 1h", false)] {
                let output = asked(url, &format!("{list} list {period}"), 0).await;
                assert_eq!(
                    output[list.replace('-', "_")][0].is_object(),
                    matches,
                    "{period}: {output}"
                );
            }
        }
        incident.world.fix();
        for (period, changed) in [("--until 1h", 0), ("--since 1h", 1)] {
            let retry = format!("waiting retry --all --consumer billing {period} --yes");
            assert_eq!(asked(url, &retry, 0).await["changed"], changed);
        }
        incident
            .sandbox
            .until_count(1, "ledger WHERE msg_id = 'slow-1'")
            .await;
        incident.running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn an_age_counts_from_the_prompt_and_not_from_its_confirmation() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, token) = (&incident.sandbox, "0".repeat(32));
    sandbox.run("UPDATE inbox_dead_letters SET last_failed_at = now() - interval '90 min' WHERE message_id = 'bad-1'").await;
    let prompted = SystemTime::now() - Duration::from_hours(1);
    let as_of = prompted.duration_since(UNIX_EPOCH).unwrap().as_micros();
    incident.world.fix();

    let url = format!("{}?consumer=billing&since=1h", serve(&sandbox.pool).await);
    let form = format!("token={token}&action=replay-all&sure=yes&as_of={as_of}");
    let cookie = format!("inbox_token={token}");
    Client::default()
        .post(&url, &[("cookie", &cookie)], form)
        .await;

    sandbox
        .until_count(1, "ledger WHERE msg_id = 'bad-1'")
        .await;
    incident.running.stop().await;
}

#[tokio::test]
async fn the_end_of_lost_claims_cannot_be_an_age() {
    let accept = "partitions accept-loss billing --created-before 1h";
    let text = inbox("sqlite::memory:", accept, 2).await;
    assert!(text.contains("expected a timestamp"), "{text}");
}

/// Semantic versioning covers these names. You may add fields, but not rename or remove them.
const FIELDS: &str = include_str!("json-fields.txt");

#[tokio::test(flavor = "multi_thread")]
async fn the_json_fields_are_stable() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, &incident.sandbox.url);
    let letter = incident
        .id("inbox_dead_letters WHERE message_id = 'bad-1'")
        .await;
    let waiting = incident
        .id("inbox_messages WHERE message_id = 'slow-1'")
        .await;
    sandbox.broker.publish("bills", order("ok-9").key("eve"));
    sandbox
        .until_count(1, "inbox_messages WHERE status = 'done'")
        .await;
    eventually("an error and a history", || async {
        let page = asked(url, "consumers show billing", 0).await;
        page["consumer"]["last_error"].is_object() && page["history"]["points"][0].is_object()
    })
    .await;

    let mut output = Value::Null;
    for line in FIELDS.lines() {
        if let Some(arguments) = line.strip_prefix("$ ") {
            let arguments = arguments
                .replace("LETTER", &letter.to_string())
                .replace("WAITING", &waiting.to_string());
            output = asked(url, &arguments, (arguments == "status").into()).await;
            // That is how serde writes a time or a duration by default.
            assert!(!output.to_string().contains("nanos"), "{output}");
        } else if let Some((path, names)) = line.split_once(": ") {
            let object = output
                .pointer(path.trim_end_matches('/'))
                .and_then(Value::as_object)
                .expect(path);
            assert_eq!(
                BTreeSet::from_iter(object.keys().map(String::as_str)),
                BTreeSet::from_iter(names.split(' ')),
                "{path}"
            );
        }
    }
    incident.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_commands_of_100_columns_explain_a_stuck_key() {
    let incident = Incident::<Postgres>::new().await;
    let url = &incident.sandbox.url;
    let status = inbox(url, "status", 1).await;
    assert!(
        status.starts_with("The consumer `invoices` has 2 ordering keys blocked"),
        "{status}"
    );
    assert!(status.contains("blocked keys: invoices (for "), "{status}");
    assert!(status.contains("\nRun `inbox blocked resume "), "{status}");
    assert!(status.contains("Run `inbox outbox list`"), "{status}");
    assert!(!status.contains("Audit log"), "{status}");

    let page = inbox(url, "consumers show invoices", 0).await;
    assert!(page.contains("bad-2") && page.contains("closed"), "{page}");
    assert!(!page.contains("dead letters: billing"), "{page}");
    for line in status.lines().skip(4).chain(page.lines().skip(4)) {
        assert!(line.chars().count() <= 100, "{line}");
    }
    inbox(url, "consumers show nobody", 2).await;
    incident.running.stop().await;
}

#[tokio::test]
async fn a_watch_shows_no_figures_during_an_outage_and_ends_with_its_pipe() {
    let sandbox = Postgres::fresh(1).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let mut watch = command(
        options.to_url_lossy().as_str(),
        "status --json --watch 50ms",
    )
    .stdout(Stdio::piped())
    .spawn()
    .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut until = async move |field: &str| loop {
        let frame: Value =
            serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap();
        if !frame[field].is_null() {
            break frame;
        }
    };
    let scenario = async {
        until("alerts").await;
        proxy.hold();
        assert_eq!(until("error").await.get("alerts"), None);
        proxy.cut();
        proxy.resume();
        assert!(until("alerts").await["error"].is_null());
        drop(until);
        assert!(watch.wait().await.unwrap().success());
    };
    timeout(Duration::from_mins(1), scenario).await.unwrap();
}
