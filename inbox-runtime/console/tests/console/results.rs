//! An action does what was confirmed, and its result says what happened.

use inbox_guarantees::http::Client;
use inbox_guarantees::{eventually, on_each_database_tiered, order};
use inbox_runtime::admin::Filter;
use sqlx::Postgres;

use crate::cli::{inbox, url_of};
use crate::dashboard::serve;
use crate::incident::Incident;

const TOKEN: &str = "00000000000000000000000000000000";

async fn submit(url: &str, form: &str) -> String {
    let cookie = format!("inbox_token={TOKEN}");
    let (client, form) = (Client::default(), format!("token={TOKEN}&{form}"));
    let page = client.post(url, &[("cookie", cookie.as_str())], form).await;
    page.text().to_owned()
}

async fn assert_says(url: &str, arguments: &str, status: i32, text: &str) {
    let output = inbox(url, arguments, status).await;
    assert!(output.contains(text), "inbox {arguments}: {output}");
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_retry_of_all_leaves_out_the_messages_that_failed_after_its_confirmation() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, admin) = (&incident.sandbox, incident.sandbox.admin().await);
        let confirmed = Filter::new()
            .consumer("billing")
            .as_of(admin.now().await.unwrap());
        // SQLite's clock has milliseconds.
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        sandbox.publish(order("slow-2"));
        sandbox
            .until_count(1, "inbox_messages WHERE message_id = 'slow-2'")
            .await;

        incident.world.fix();
        let messages = admin.as_operator("ada").messages();
        assert_eq!(messages.retry_now(&confirmed, |_| ()).await.unwrap(), 1);
        sandbox
            .until_count(1, "ledger WHERE msg_id = 'slow-1'")
            .await;
        assert_eq!(sandbox.count("ledger WHERE msg_id = 'slow-2'").await, 0);
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discard_names_the_key_that_it_releases_and_never_hides_a_queued_replay() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, url) = (&incident.sandbox, &url_of(&incident.sandbox));
        let plain = incident
            .id("inbox_dead_letters WHERE message_id = 'bad-1'")
            .await;
        let head = incident
            .id("inbox_dead_letters WHERE message_id = 'bad-2'")
            .await;
        incident.running.stop().await;
        for (selection, is_released) in [
            (plain.to_string(), false),
            (head.to_string(), true),
            ("--all --consumer billing".to_owned(), false),
            ("--all --consumer invoices".to_owned(), true),
        ] {
            let prompt = inbox(url, &format!("dead-letters discard {selection}"), 1).await;
            assert_eq!(prompt.contains("is released"), is_released, "{prompt}");
        }

        inbox(url, &format!("dead-letters replay {plain}"), 0).await;
        let discard = format!("dead-letters discard {plain} --yes");
        assert_says(url, &discard, 1, "will run as waiting message").await;
        assert_eq!(
            sandbox
                .count("inbox_dead_letters WHERE status = 'replayed'")
                .await,
            1
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_outbox_message_is_sent_early_only_after_a_confirmation() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, serve(&incident.sandbox.pool).await);
    let dead = incident.id("inbox_outbox WHERE status = 'dead'").await;
    let schedule = "INSERT INTO inbox_outbox (message_id, destination, headers, payload, status, next_attempt_at) \
        SELECT 'reminder', destination, headers, payload, 'scheduled', now() + interval '7 days' FROM inbox_outbox";
    sandbox.run(schedule).await;
    let later = incident.id("inbox_outbox WHERE status = 'scheduled'").await;
    incident.world.fix();

    let form = format!("action=outbox-retry&target={dead}&target={later}");
    let page = submit(&url, &form).await;
    let early = format!("including 1 scheduled for later ({later})");
    assert!(page.contains(&early), "{page}");
    let untouched =
        "inbox_outbox WHERE status = 'dead' OR next_attempt_at > now() + interval '6 days'";
    assert_eq!(sandbox.count(untouched).await, 2);
    submit(&url, &format!("{form}&sure=yes")).await;
    sandbox
        .until_count(2, "inbox_outbox WHERE status = 'sent'")
        .await;
    incident.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_selection_that_cannot_match_is_an_error() {
    let incident = Incident::<Postgres>::new().await;
    let url = &incident.sandbox.url;
    for command in [
        "dead-letters list",
        "dead-letters causes",
        "dead-letters replay --all --yes",
        "waiting list",
        "waiting retry --all --yes",
        "blocked list",
        "processed list",
    ] {
        let arguments = format!("{command} --consumer Billing");
        assert_says(url, &arguments, 2, "`Billing` does not exist").await;
    }
    assert_says(
        url,
        "outbox resend --since 1h --until 2h --yes",
        2,
        "swap them",
    )
    .await;
    assert_says(url, "dead-letters list --since 2020-01-05", 0, "bad-1").await;

    let separator = if url.contains('?') { '&' } else { '?' };
    for (parameter, remedy) in [
        ("currentSchema=shop", "--schema"),
        ("ssl=true", "remove it"),
    ] {
        assert_says(&format!("{url}{separator}{parameter}"), "status", 2, remedy).await;
    }

    let (dashboard, client) = (serve(&incident.sandbox.pool).await, Client::default());
    let page = client
        .get(&format!("{dashboard}/?view=waiting&consumer=Billing"))
        .await;
    assert_eq!(page.status, 404);
    assert!(
        page.text().contains(r#"<a href="?view=waiting">Go back"#),
        "{}",
        page.text()
    );
    incident.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_may_begin_with_a_hyphen() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, &incident.sandbox.url);
    sandbox.broker.publish("bills", order("-hAb3").key("eve"));
    let row = "inbox_messages WHERE message_id = '-hAb3' AND status = 'done'";
    sandbox.until_count(1, row).await;
    assert_says(url, "processed list --message-id -hAb3", 0, "-hAb3").await;
    assert_says(
        url,
        "erase -hAb3 --all-consumers --yes",
        0,
        "Done: 1 erased",
    )
    .await;
    incident.running.stop().await;
}

mod stopped {
    use std::time::Duration;

    use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _};
    use inbox_runtime::{HandlerError, Tx, inbox_handler};

    use super::*;
    use crate::incident::{Served as _, World};

    #[inbox_handler(consumer = "shipping", from = "orders")]
    async fn ship(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
        Ok(Postgres::bill(tx, &order, "shipped").await?)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_consumer_that_another_ones_pause_stops_is_not_running() {
        let (sandbox, client) = (Postgres::fresh(10).await, Client::default());
        let [charge, _] = Postgres::handlers();
        let service = sandbox.inbox().register(charge).register(ship::handler());
        let service = service
            .state(World::default())
            .report_interval(Duration::from_millis(100));
        let running = service.start().await;
        let url = serve(&sandbox.pool).await + "?view=consumer&name=shipping";
        let shows = async |text: &str| {
            eventually(text, || async {
                client.get(&url).await.text().contains(text)
            })
            .await;
        };
        shows(r#"good">running<"#).await;
        inbox(&sandbox.url, "consumers pause billing --yes", 0).await;
        shows(r#"bad">stopped by a pause<"#).await;
        shows("which also stops").await;

        inbox(&sandbox.url, "consumers resume billing", 0).await;
        running.stop().await;
        assert_says(
            &sandbox.url,
            "consumers pause billing",
            1,
            "also stops `shipping`",
        )
        .await;
    }
}
