//! Runs the `inbox` CLI as a script would.

use std::process::Stdio;
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, Sandbox, TestDatabase, eventually, on_each_database_tiered,
};
use inbox_runtime::config::Retention;
use inbox_runtime::{Inbox, SourceConfig};
use serde_json::{Value, json};
use sqlx::Postgres;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::incident::{Incident, Served as _};

pub(crate) fn url_of<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> String {
    let scheme = if sandbox.url.starts_with('/') {
        "sqlite:"
    } else {
        ""
    };
    format!("{scheme}{}", sandbox.url)
}

pub(crate) fn command(url: &str, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_inbox"));
    command
        .args(arguments.split(' '))
        .env("DATABASE_URL", url)
        .env("INBOX_OPERATOR", "ada");
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Runs the CLI and returns its output. Asserts the exit status, and that the output has no control sequences.
pub(crate) async fn inbox(url: &str, arguments: &str, status: i32) -> String {
    let output = command(url, arguments).output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(
        output.status.code(),
        Some(status),
        "inbox {arguments}: {text}"
    );
    assert!(
        !text.contains(['\x1b', '\u{9b}', '\u{202e}']),
        "inbox {arguments}: {text:?}"
    );
    text
}

pub(crate) async fn asked(url: &str, arguments: &str, status: i32) -> Value {
    serde_json::from_str(&inbox(url, &format!("{arguments} --json"), status).await).unwrap()
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn an_incident_is_diagnosed_and_resolved() {
        let incident = Incident::<Db>::new().await;
        let url = &url_of(&incident.sandbox);
        let billing = json!({ "processed": 2, "duplicates": 1, "dead_letters": 2, "failures": 1 });
        eventually("the figures of billing", || async {
            let found = &asked(url, "consumers show billing", 0).await["last_hour"];
            billing
                .as_object()
                .unwrap()
                .iter()
                .all(|(name, count)| found[name] == *count)
        })
        .await;
        let status = asked(url, "status", 1).await;
        for (name, count) in [("dead_letters", 4), ("waiting", 3), ("blocked_keys", 2)] {
            assert_eq!(status["unfinished"][name], count, "{name}: {status}");
        }
        assert_eq!(status["unfinished"]["outbox"]["dead"], 1);
        assert_eq!(status["consumers"]["billing"]["processes"], 1);
        assert_eq!(
            status["processes"][0]["sources"],
            json!({ "bills": true, "orders": true })
        );
        assert_eq!(status["unused_subscriptions"], json!([]));

        let hostile = incident
            .id("inbox_dead_letters WHERE length(message_id) > 9")
            .await;
        for arguments in [
            "dead-letters list".to_owned(),
            format!("dead-letters show {hostile}"),
        ] {
            assert!(
                inbox(url, &arguments, 0)
                    .await
                    .contains(r"the account \u{1b}[2J\u{9b}\u{202e}<img")
            );
            assert!(
                asked(url, &arguments, 0)
                    .await
                    .to_string()
                    .contains("\u{9b}\u{202e}<img")
            );
        }
        let waiting = asked(url, "waiting list", 0).await;
        assert_eq!(waiting["waiting"][0]["failure"], "the bank is down");
        for list in ["dead-letters", "waiting", "blocked"] {
            assert!(
                !inbox(url, &format!("{list} list"), 0)
                    .await
                    .contains("TENANT")
            );
        }
        assert_eq!(
            asked(url, "blocked list", 0).await["blocked"][1]["blocked_messages"],
            1
        );
        assert_eq!(
            asked(url, "outbox list", 0).await["outbox"][0]["state"],
            "dead"
        );

        assert_eq!(
            asked(url, "outbox redirect receipts letters --yes", 0).await["changed"],
            1
        );
        incident
            .sandbox
            .until_count(
                1,
                "inbox_outbox WHERE status = 'dead' AND failure LIKE '%letters%'",
            )
            .await;

        incident.world.fix();
        let question = inbox(url, "dead-letters discard --all --consumer billing", 1).await;
        assert!(
            question.contains("2 dead letters") && question.contains("--yes"),
            "{question}"
        );
        inbox(url, &format!("dead-letters discard {hostile} --yes"), 0).await;
        assert_eq!(
            asked(url, "dead-letters replay --all --consumer billing --yes", 0).await["changed"],
            1
        );
        assert_eq!(
            asked(url, "waiting retry --all --consumer invoices --yes", 0).await["changed"],
            0
        );
        assert_eq!(
            asked(url, "waiting retry --all --all-consumers --yes", 0).await["changed"],
            1
        );
        for (act, id) in [("resume", "bad-2"), ("skip", "bad-3")] {
            let head = incident
                .id(&format!("inbox_messages WHERE message_id = '{id}'"))
                .await;
            inbox(url, &format!("blocked {act} {head} --yes"), 0).await;
        }
        assert_eq!(
            asked(url, "dead-letters discard --all --all-consumers --yes", 0).await["changed"],
            1
        );
        assert!(inbox(url, "find bad-3", 0).await.contains("discarded"));
        inbox(
            url,
            &format!("dead-letters discard {hostile} --forget --yes"),
            0,
        )
        .await;
        assert_eq!(
            asked(
                url,
                "dead-letters discard --all --all-consumers --yes --forget --discarded",
                0
            )
            .await["changed"],
            1
        );
        inbox(url, "outbox retry --all --yes", 0).await;
        incident
            .sandbox
            .until_count(1, "inbox_outbox WHERE status = 'sent'")
            .await;
        let question = inbox(url, "outbox resend", 1).await;
        assert!(
            question.contains("resend 1 message") && question.contains("no inbox"),
            "{question}"
        );
        let resend = "outbox resend --since 2020-01-01T00:00Z --yes";
        assert_eq!(asked(url, resend, 0).await["changed"], 1);
        incident.sandbox.until_count(7, "ledger").await;
        let replayed = incident
            .id("inbox_dead_letters WHERE message_id = 'bad-1'")
            .await;
        assert_eq!(
            asked(url, &format!("dead-letters replay {replayed}"), 0).await["changed"],
            0
        );
        let booked = ["ok-1", "bad-1", "slow-1", "loud-1", "bad-2", "ok-2", "ok-3"];
        incident
            .sandbox
            .assert_stored_exactly(booked.map(str::to_owned))
            .await;

        incident
            .sandbox
            .until_count(3, "inbox_messages WHERE status = 'done'")
            .await;
        assert_eq!(
            asked(url, "processed list --limit 1 --message-id ok-2", 0).await["processed"][0]["consumer"],
            "invoices"
        );
        let unscoped = "processed rerun --since 2020-01-01T00:00Z --rerun-id t-6 --reason vat";
        assert!(
            inbox(url, &format!("{unscoped} --yes"), 2)
                .await
                .contains("--all-consumers")
        );
        for (flag, named) in [
            ("--consumer invoices", "consumer `invoices`"),
            ("--all-consumers", "`billing`, `invoices`"),
        ] {
            let question = inbox(url, &format!("{unscoped} {flag}"), 1).await;
            assert!(question.contains(named), "{question}");
        }
        let taken = incident
            .sandbox
            .texts("SELECT audit_id FROM inbox_audit")
            .await
            .remove(0);
        let rerun =
            format!("processed rerun --consumer invoices --rerun-id {taken} --reason vat --yes");
        let error = inbox(url, &rerun, 2).await;
        assert!(error.contains("is taken by another action"), "{error}");
        let inline = "processed rerun --consumer billing --since 2020-01-01T00:00Z --rerun-id t-8 --reason vat --yes";
        let done = inbox(url, inline, 1).await;
        assert!(
            done.contains(r#"queued 0 messages; only handlers with `mode = "stored"`"#),
            "{done}"
        );
        for changed in [1, 0] {
            let rerun = "processed rerun --consumer invoices --message-id ok-2 --since 2020-01-01T00:00Z --rerun-id t-7 --reason vat --yes";
            assert_eq!(asked(url, rerun, 0).await["changed"], changed);
        }
        incident
            .sandbox
            .until_count(2, "ledger WHERE msg_id = 'ok-2'")
            .await;
        eventually("all is well", || async {
            command(url, "status")
                .output()
                .await
                .unwrap()
                .status
                .success()
        })
        .await;
        let changes = asked(url, "status", 0).await["audit_log"].take();
        assert!(
            changes
                .as_array()
                .unwrap()
                .iter()
                .all(|change| change["by"] == "ada")
                && changes[9].is_object()
        );

        incident.running.stop().await;
        let then = Db::in_seconds(-600);
        Db::run(
            &incident.sandbox.pool,
            &format!("UPDATE inbox_reports SET written_at = {then}"),
        )
        .await;
        let status = asked(url, "status", 1).await;
        assert!(
            status["alerts"]
                .to_string()
                .contains("the last process of the consumer `billing`"),
            "{status}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_second_replay_and_changed_id_rules_need_an_explicit_command() {
        let incident = Incident::<Db>::new().await;
        let (url, pool) = (&url_of(&incident.sandbox), &incident.sandbox.pool);
        incident.world.fix();
        let replay = format!(
            "dead-letters replay {}",
            incident
                .id("inbox_dead_letters WHERE message_id = 'bad-1'")
                .await
        );
        inbox(url, &replay, 0).await;
        incident
            .sandbox
            .until_count(1, "ledger WHERE msg_id = 'bad-1'")
            .await;
        incident
            .sandbox
            .until_count(0, "inbox_messages WHERE message_id = 'bad-1'")
            .await;
        Db::run(
            pool,
            "DELETE FROM inbox_processed_messages WHERE message_id = 'bad-1'",
        )
        .await;
        assert!(inbox(url, &replay, 2).await.contains("--force"));
        inbox(url, &format!("{replay} --force --yes"), 0).await;
        incident
            .sandbox
            .until_count(2, "ledger WHERE msg_id = 'bad-1'")
            .await;
        incident.running.stop().await;

        let scoped = || {
            let [charge, _] = Db::handlers();
            let orders = SourceConfig::new(incident.sandbox.broker.queue("orders")).id_scope("eu");
            Inbox::builder(pool.clone())
                .source("orders", orders)
                .register(charge)
                .state(incident.world.clone())
                .build()
        };
        let refused = scoped().await.unwrap_err().to_string();
        let (_, suggested) = refused.rsplit_once(" inbox ").unwrap();
        assert!(
            inbox(url, "consumers accept-ids billing 123 --yes", 2)
                .await
                .contains("not a valid fingerprint")
        );
        assert_eq!(
            asked(url, &format!("{suggested} --yes"), 0).await["changed"],
            1
        );
        scoped().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn size_and_purge_use_the_retention_that_each_consumer_has_recorded() {
        let incident = Incident::<Db>::new().await;
        let (url, pool) = (&url_of(&incident.sandbox), &incident.sandbox.pool);
        incident.running.stop().await;
        for (id, days) in [("ok-1", 20), ("loud-1", 10)] {
            let then = Db::in_seconds(-days * 86_400);
            Db::run(pool, &format!("UPDATE inbox_processed_messages SET received_at = {then} WHERE message_id = '{id}'")).await;
        }
        Db::run(pool, "UPDATE inbox_consumers SET processed_retention_secs = 86400 WHERE consumer_name = 'invoices'").await;
        Db::run(pool, "DELETE FROM inbox_reports").await;
        let claims = &asked(url, "size", 0).await["tables"][0];
        let number = |name: &str| claims[name].as_f64().unwrap();
        assert_eq!(
            (number("rows"), number("retention")),
            (2.0, 15.0 * 86_400.0),
            "{claims}"
        );
        assert_eq!((number("purge_lag") / 86_400.0).round(), 5.0);
        assert!(
            number("bytes") > 0.0
                && (number("steady_state_bytes") / number("bytes") - 0.75).abs() < 0.01,
            "{claims}"
        );

        assert!(
            inbox(url, "purge --all-consumers", 1)
                .await
                .contains("purge 1 expired row")
        );
        assert_eq!(
            asked(url, "purge --all-consumers --yes", 0).await["changed"],
            1
        );
        assert_eq!(incident.sandbox.claims("loud-1").await, 1);
        assert_eq!(
            asked(url, "consumers reset-durability billing --yes", 0).await["changed"],
            1
        );
        assert_eq!(
            asked(url, "consumers reset-retention billing --yes", 0).await["changed"],
            1
        );
        Db::run(pool, "DELETE FROM inbox_consumers").await;
        Db::run(pool, "DELETE FROM inbox_relay").await;
        assert!(
            inbox(url, "purge --all-consumers --yes", 2)
                .await
                .contains("no inbox has recorded its retention")
        );

        let [charge, _] = Db::handlers();
        let keeper = incident.sandbox.inbox_on(pool.clone()).register(charge);
        let keeper = keeper
            .state(incident.world)
            .retention(Retention::forever())
            .report_interval(Duration::from_millis(200));
        let running = keeper.start().await;
        assert_eq!(
            asked(url, "purge --all-consumers --yes", 0).await["changed"],
            0
        );
        // Messages that the previous inbox handled do not count.
        let unused = json!([{ "consumer": "billing", "source": "orders", "type": null }]);
        eventually("its report", || async {
            asked(url, "status", 1).await["unused_subscriptions"] == unused
        })
        .await;
        assert_eq!(asked(url, "consumers pause billing", 0).await["changed"], 1);
        assert_eq!(
            asked(url, "consumers list", 0).await["consumers"][0]["paused_by"],
            "ada"
        );
        assert_eq!(
            asked(url, "consumers resume billing", 0).await["changed"],
            1
        );
        running.stop().await;
        let retention = asked(url, "size", 0).await["tables"][0]["retention"]
            .as_f64()
            .unwrap();
        assert_eq!((retention / 86_400.0 / 365.0).round(), 100.0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn check_reports_missing_tables_and_both_migration_methods_create_them() {
        let sandbox = Db::fresh(2).await;
        let url = &url_of(&sandbox);
        sandbox.run(DROP_INBOX_TABLES).await;
        assert!(inbox(url, "check", 1).await.contains("inbox_dead_letters"));
        inbox(url, "status", 2).await;
        inbox(url, "migrate", 0).await;
        inbox(url, "check", 0).await;

        let (kind, names) = (
            url.split(':').next().unwrap(),
            "--prefix mine --processed-table claims",
        );
        sandbox
            .run(&inbox(&format!("{kind}:"), &format!("migrate --print {names}"), 0).await)
            .await;
        inbox(url, &format!("migrate {names}"), 0).await;
        assert_eq!(
            asked(url, &format!("size {names}"), 0).await["tables"][0]["name"],
            "claims"
        );
    }
);

#[tokio::test]
async fn the_printed_migration_can_colocate_the_claims() {
    let sql = inbox(
        "postgres:",
        "migrate --print --colocate-with shop.orders",
        0,
    )
    .await;
    assert!(sql.contains("shop.orders"), "{sql}");
}

#[tokio::test]
async fn a_mistake_is_named_without_the_password() {
    for (url, arguments, says) in [
        ("ada:secret@db", "status", "postgres://.."),
        (
            "mysql:",
            "migrate --print --colocate-with orders",
            "only Citus",
        ),
        (
            " postgres://ada:secret@127.0.0.1:1/db",
            "status",
            "cannot connect to the database",
        ),
        (
            "postgres://ada:secret#1@127.0.0.1:1/db",
            "status",
            "percent-encode",
        ),
        (
            "postgres://127.0.0.1:1/db?password=top&secret",
            "status",
            "percent-encode",
        ),
        ("postgres://ada:secret@db", "dead-letters replay", "<ID>"),
        (
            "postgres://ada:secret@db",
            "dead-letters discard 7 --consumer billing",
            "cannot be used with",
        ),
        (
            "postgres://ada:secret@db",
            "dead-letters list --reason tired",
            "attempts_exhausted",
        ),
    ] {
        let text = inbox(url, arguments, 2).await;
        assert!(text.contains(says) && !text.contains("secret"), "{text}");
    }
    assert!(
        !inbox("postgres://ada:secret@db", "--help", 0)
            .await
            .contains("secret")
    );
    assert!(
        inbox("", "completions bash", 0)
            .await
            .contains("dead-letters")
    );
}

#[tokio::test]
async fn the_dashboard_is_read_only_and_local_only_and_needs_its_token() {
    let sandbox = Postgres::fresh(1).await;
    let mut dashboard = command(&sandbox.url, "dashboard --port 0")
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let line = BufReader::new(dashboard.stderr.take().unwrap())
        .lines()
        .next_line()
        .await
        .unwrap()
        .unwrap();
    let url = line
        .split(' ')
        .find(|word| word.starts_with("http://127.0.0.1:"))
        .expect(&line);
    let (client, token) = (inbox_guarantees::http::Client::default(), "7".repeat(32));
    assert!(client.get(url).await.text().contains("read only"));
    let origin = url.split_inclusive('/').take(3).collect::<String>();
    for stranger in [origin.clone(), format!("{origin}{token}/")] {
        let page = client.get(&format!("{stranger}?view=dead-letters")).await;
        assert_eq!((page.status, page.text()), (403, "access denied"));
    }
    assert_eq!(client.get(&format!("{url}?view=style")).await.status, 200);
    let cookie = format!("inbox_token={token}");
    let form = format!("token={token}&action=retry-all&sure=all-consumers");
    assert_eq!(
        client.post(url, &[("cookie", &cookie)], form).await.status,
        403
    );
    assert_eq!(
        client
            .post(url, &[("host", "evil.example")], "")
            .await
            .status,
        421
    );
}

#[tokio::test]
async fn check_and_migrate_name_the_schema_that_already_has_the_tables() {
    let sandbox = Postgres::fresh(2).await;
    for (command, status) in [("check", 1), ("status", 2), ("migrate", 0)] {
        let command = format!("{command} --schema messaging");
        let output = inbox(&url_of(&sandbox), &command, status).await;
        assert!(output.contains("exist in `public`"), "{output}");
    }
}
