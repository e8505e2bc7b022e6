//! What the CLI tells an operator whose producer gave many events one id.

use std::time::{Duration, SystemTime};

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, order};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, MessageId, Place, Tx, inbox_handler};
use sqlx::Postgres;

use crate::browser::Browser;
use crate::cli::{inbox, url_of};
use crate::dashboard::{look_at, serve};

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

fn assert_short(output: &str) {
    let is_short = |line: &str| line.split_whitespace().count() < 50;
    assert!(output.lines().all(is_short), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn many_collisions_are_one_short_refusal_and_no_failing_handler() {
    let sandbox = Postgres::fresh(10).await;
    let url = &url_of(&sandbox);
    let inbox_of = sandbox.inbox().register(charge::handler());
    let running = inbox_of
        .report_interval(Duration::from_secs(1))
        .start()
        .await;
    for amount in 0..=30 {
        let body = format!(r#"{{"account":"acc-1","amount":{amount}}}"#);
        sandbox.deliver(order("m-1").with_body(body)).await;
    }
    let alerts = running.monitor().health().alerts;
    assert!(
        alerts.iter().all(|it| it.kind != AlertKind::Failing),
        "{alerts:?}"
    );
    running.stop().await;

    let refused = inbox(url, "dead-letters replay --all --consumer billing --yes", 1).await;
    assert_eq!(
        refused.matches("another message has its id").count(),
        1,
        "{refused}"
    );
    assert!(
        refused.contains("30 failed like this one (1, 2, 3"),
        "{refused}"
    );
    for output in [refused, inbox(url, "dead-letters causes", 0).await] {
        assert!(output.contains("`inbox dead-letters show"), "{output}");
        let (advice, _) = output
            .split_once("Pass `--consumer")
            .unwrap_or((&output, ""));
        assert!(
            !["force", "discard", "retries_vary"]
                .iter()
                .any(|it| advice.contains(it)),
            "{output}"
        );
    }
}

#[inbox_handler(consumer = "billing", created_at = "header:created-at")]
async fn timed(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

mod partitioned {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_command_in_a_refusal_does_not_miss_the_claim_of_a_corrected_copy() {
        let sandbox = Postgres::fresh(10).await;
        let url = &url_of(&sandbox);
        let retention = Retention::default().partitioned(Partitions::Daily);
        let inbox_of = sandbox
            .inbox()
            .register(timed::handler())
            .retention(retention);
        let running = inbox_of.fast_polls().start().await;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        sandbox.deliver(order("m-1")).await;
        sandbox
            .deliver(order("m-1").header("created-at", now.to_string()))
            .await;
        sandbox
            .run("UPDATE inbox_dead_letters SET first_failed_at = now() - interval '100 days'")
            .await;

        let refused = inbox(url, "dead-letters replay 1", 2).await;
        let (_, command) = refused.split_once("run `inbox ").expect(&refused);
        let output = inbox(
            url,
            &format!("{} --yes", command.trim_end_matches(['`', '\n'])),
            0,
        )
        .await;
        assert!(output.contains("1 changed"), "{output}");
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_commands_apply_each_event_once() {
    let sandbox = Postgres::fresh(10).await;
    let url = &url_of(&sandbox);
    let run = async |amounts: &[i64]| {
        let running = sandbox
            .inbox()
            .register(charge::handler())
            .fast_polls()
            .start()
            .await;
        for amount in amounts {
            let body = format!(r#"{{"account":"acc-1","amount":{amount}}}"#);
            sandbox.deliver(order("m-1").with_body(body)).await;
        }
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
    };
    run(&[1, 10, 100, 1000]).await;
    let shown = inbox(url, "dead-letters show 1", 0).await;
    let parts = [
        "Failure",
        "Payload",
        "This message is kept. Which of these is true?",
        "Repairing a wrong id",
        "\n        https://docs.rs/",
        "corrects one that was applied",
        "\n        inbox dead-letters discard 1\n",
        "replay 1 --force\n",
    ];
    let positions = parts.map(|part| shown.find(part).expect(&shown));
    assert!(positions.is_sorted() && !shown.contains("--all"), "{shown}");
    assert_short(&shown);

    let bulk = "dead-letters replay --all --force --consumer billing --reason collision";
    for (command, present, absent) in [
        (bulk, ["run a second time", "is dropped"], "retention"),
        (
            "dead-letters replay 1 --force",
            ["dead letter 1", "applied twice"],
            "not advised",
        ),
        (
            "dead-letters discard 1",
            ["is lost", "copies are ignored"],
            "twice",
        ),
        (
            "dead-letters discard --all --consumer billing",
            ["is lost", "--forget"],
            "twice",
        ),
    ] {
        let prompt = inbox(url, command, 1).await;
        assert!(
            present.iter().all(|it| prompt.contains(it)) && !prompt.contains(absent),
            "{prompt}"
        );
        assert_short(&prompt);
    }
    inbox(url, &format!("{bulk} --yes"), 0).await;
    let shown = inbox(url, "dead-letters show 1", 0).await;
    assert!(!shown.contains("replayed and processed"), "{shown}");
    run(&[]).await;

    // One id has one waiting row, so each command queues only its first dead letter.
    for (numbers, left) in [("1 2 3", "2 3"), ("2 3", "3")] {
        let output = inbox(
            url,
            &format!("dead-letters replay {numbers} --force --yes"),
            1,
        )
        .await;
        let next = format!("`inbox dead-letters replay {left} --force`");
        assert!(
            output.contains(&next) && output.contains("Do not repeat"),
            "{output}"
        );
        run(&[]).await;
    }
    inbox(url, "dead-letters replay 3 --force --yes", 0).await;
    run(&[]).await;
    assert_eq!(sandbox.balance("acc-1").await, 1111);
    let prompt = inbox(url, "dead-letters replay 1 2 3 --force", 1).await;
    assert!(prompt.contains("already replayed"), "{prompt}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_in_a_refusal_forces_only_its_own_tenant() {
    let sandbox = Postgres::fresh(10).await;
    let url = &url_of(&sandbox);
    let inbox_of = sandbox.inbox().register(timed::handler());
    let running = inbox_of.tenant(Place::header("tenant")).start().await;
    for tenant in ["acme", "zenith"] {
        sandbox.deliver(order("m-1").header("tenant", tenant)).await;
    }
    running.stop().await;
    sandbox
        .run("UPDATE inbox_dead_letters SET first_failed_at = now() - interval '100 days'")
        .await;

    let refused = inbox(url, "dead-letters replay 1", 2).await;
    let (_, command) = refused.split_once("run `inbox ").expect(&refused);
    let command = format!("{} --yes", command.trim_end_matches(['`', '\n']));
    let output = inbox(url, &command, 0).await;
    assert!(output.contains("1 changed"), "{output}");
    let open = "inbox_dead_letters WHERE status = 'open' AND id = 2";
    assert_eq!(sandbox.count(open).await, 1);
}

#[inbox_handler(consumer = "billing")]
async fn picky(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    match order.account.as_str() {
        "acc-1" => charge(order, tx, id).await,
        other => Err(HandlerError::reject(other.to_owned())),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_discard_warns_of_a_taken_id_behind_many_larger_causes() {
    let sandbox = Postgres::fresh(10).await;
    let url = &url_of(&sandbox);
    let running = sandbox.inbox().register(picky::handler()).start().await;
    let of = |account: &str, amount| format!(r#"{{"account":"{account}","amount":{amount}}}"#);
    // Each account is a cause with two dead letters.
    for number in 0..102 {
        let body = of(&"x".repeat(1 + number / 2), 1);
        sandbox.publish(order(&format!("bad-{number}")).with_body(body));
    }
    for amount in [1, 2] {
        sandbox
            .deliver(order("m-1").with_body(of("acc-1", amount)))
            .await;
    }
    sandbox.until_acked().await;
    running.stop().await;

    let causes = inbox(url, "dead-letters causes", 0).await;
    assert!(
        causes.contains("\n CAUSE ") && !causes.contains("collision"),
        "{causes}"
    );
    for (filter, warns) in [("", true), (" --reason rejected", false)] {
        let command = format!("dead-letters discard --all --consumer billing{filter}");
        let prompt = inbox(url, &command, 1).await;
        assert_eq!(prompt.contains("is lost"), warns, "{prompt}");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_dashboard_links_the_guide_and_shows_each_risk_above_the_buttons() {
        let sandbox = Postgres::fresh(10).await;
        let running = sandbox.inbox().register(charge::handler()).start().await;
        sandbox.deliver(order("m-1").with_body("{}")).await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;

        let (url, browser) = (serve(&sandbox.pool).await, Browser::start().await);
        look_at(&browser, &url, &["dead-letters&id=2"]).await;
        let link = browser
            .evaluate("document.querySelector('.case a').href")
            .await;
        assert!(
            link.as_str().unwrap().ends_with("/guide/repairing_ids/"),
            "{link}"
        );
        let order =
            "[...document.querySelectorAll('.risk, main button')].map(it => it.tagName).join(' ')";
        assert_eq!(browser.evaluate(order).await, "P P P P BUTTON BUTTON");
    }
}
