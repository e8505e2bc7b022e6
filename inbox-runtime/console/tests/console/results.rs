//! An action does what was confirmed, and its result says what happened.

use std::time::Duration;

use inbox_guarantees::http::Client;
use inbox_guarantees::{TestDatabase as _, eventually, on_each_database_tiered, order};
use inbox_runtime::admin::{DeadLetterState, Filter, Reassignment};
use inbox_runtime::monitor::AlertKind;
use sqlx::Postgres;

use crate::cli::{inbox, url_of};
use crate::dashboard::serve;
use crate::incident::Incident;

const TOKEN: &str = "00000000000000000000000000000000";

pub(crate) async fn submit(url: &str, form: &str) -> String {
    let cookie = format!("inbox_token={TOKEN}");
    let (client, form) = (Client::default(), format!("token={TOKEN}&{form}"));
    let page = client.post(url, &[("cookie", cookie.as_str())], form).await;
    page.text().to_owned()
}

/// Returns the form that the confirmation page of an action would send.
pub(crate) async fn confirmation(url: &str, form: String) -> String {
    let page = submit(url, &form).await;
    assert!(page.contains("Are you sure?"), "{page}");
    let value = |name| {
        let (_, rest) = page.split_once(&format!(r#"name="{name}" value=""#))?;
        Some(format!("&{name}={}", rest.split('"').next()?))
    };
    let names = ["as_of", "count", "digest", "sure"];
    form + &String::from_iter(names.into_iter().filter_map(value))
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
        tokio::time::sleep(Duration::from_millis(5)).await;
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
        assert_says(url, &discard, 2, "its replay waits or runs").await;
        assert_eq!(
            sandbox
                .count("inbox_dead_letters WHERE status = 'replayed'")
                .await,
            1
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discard_finds_a_replay_whose_id_is_read_again() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, url) = (&incident.sandbox, &url_of(&incident.sandbox));
        let letter = "inbox_dead_letters WHERE message_id = 'bad-1'";
        let id = incident.id(letter).await;
        // An earlier version of the service could not read the id, and the message now has to wait.
        let unreadable = format!(
            "UPDATE inbox_dead_letters SET message_id = NULL, reason = 'invalid_id', \
             headers = replace(headers, 'bad-1', 'slow-9') WHERE id = {id}"
        );
        sandbox.run(&unreadable).await;
        let admin = sandbox.admin().await;
        let replayed = Filter::new().all_consumers();
        let replayed = replayed.state(DeadLetterState::Replayed);
        let is_refused = async |row: &str| {
            sandbox.until_count(1, row).await;
            let text = format!("`inbox waiting dead-letter {}`", incident.id(row).await);
            assert_says(url, &format!("dead-letters discard {id} --yes"), 2, &text).await;
            let report = admin.dead_letters().forget_all(&replayed, drop).await;
            assert_eq!(report.unwrap().errors.len(), 1);
            assert_eq!(admin.dead_letters().count(&replayed).await.unwrap(), 1);
        };

        admin.pause("billing").await.unwrap();
        eventually("the pause is in effect", || async {
            let status = Box::pin(admin.status()).await.unwrap();
            let mut alerts = status.processes.iter().flat_map(|it| &it.alerts);
            alerts.any(|it| {
                it.subject.consumer.as_deref() == Some("billing") && it.kind == AlertKind::Paused
            })
        })
        .await;
        admin.dead_letters().replay(id).await.unwrap();
        is_refused("inbox_messages WHERE message_id IS NULL").await;
        admin.resume("billing").await.unwrap();
        is_refused("inbox_messages WHERE message_id = 'slow-9'").await;

        incident.world.fix();
        inbox(url, "waiting retry --all --consumer billing --yes", 0).await;
        sandbox
            .until_count(1, "ledger WHERE msg_id = 'slow-9'")
            .await;
        inbox(url, &format!("dead-letters discard {id} --yes"), 0).await;
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discard_finds_the_replay_of_every_recipient() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, url) = (&incident.sandbox, &url_of(&incident.sandbox));
        let id = incident
            .id("inbox_dead_letters WHERE message_id = 'bad-1'")
            .await;
        incident.running.stop().await;
        // This is what a transform leaves that has rejected a message for two consumers.
        let unrouted = format!(
            "UPDATE inbox_dead_letters SET message_id = NULL, consumer_name = NULL, recipients = 'billing invoices' \
             WHERE id = {id}"
        );
        sandbox.run(&unrouted).await;
        inbox(url, &format!("dead-letters replay {id}"), 0).await;
        let (discard, queued) = (
            format!("dead-letters discard {id} --yes"),
            "inbox_messages WHERE message_id IS NULL",
        );
        for left in [2, 1] {
            assert_eq!(sandbox.count(queued).await, left);
            let refusal = inbox(url, &discard, 2).await;
            let remedy = refusal
                .rsplit("`inbox ")
                .next()
                .unwrap()
                .split('`')
                .next()
                .unwrap();
            inbox(url, &format!("{remedy} --yes"), 0).await;
        }
        inbox(url, &discard, 0).await;
        assert_eq!(sandbox.count(queued).await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_retry_of_the_outbox_takes_no_other_row_in_place_of_a_confirmed_one() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, url) = (&incident.sandbox, &serve(&incident.sandbox.pool).await);
        sandbox.publish(order("loud-2").with_body(r#"{"account":"acc-2","amount":1}"#));
        let dead = "inbox_outbox WHERE status = 'dead'";
        sandbox.until_count(2, dead).await;
        incident.running.stop().await;
        let set = |status, cause| {
            format!("UPDATE inbox_outbox SET status = '{status}' WHERE caused_by = '{cause}'")
        };
        sandbox.run(&set("pending", "loud-1")).await;
        let form = confirmation(url, "action=outbox-retry-all".to_owned()).await;
        sandbox.run(&set("dead", "loud-1")).await;

        let page = submit(url, &form).await;
        assert!(page.contains("Nothing was changed"), "{page}");
        assert_eq!(sandbox.count(dead).await, 2);

        let ids = sandbox.texts("SELECT message_id FROM inbox_outbox").await;
        let padded = Filter::new().message_ids([format!(" {} ", ids[0])]);
        let outbox = sandbox.admin().await.outbox();
        assert_eq!(outbox.retry_all(&padded).await.unwrap(), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trailing_space_makes_another_type_source_or_destination() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, admin) = (&incident.sandbox, incident.sandbox.admin().await);
        incident.running.stop().await;
        for table in ["inbox_dead_letters", "inbox_messages"] {
            sandbox
                .run(&format!("UPDATE {table} SET message_type = 'Paid'"))
                .await;
        }
        let billing = || Filter::new().consumer("billing");
        for (pad, is_found) in [(" ", false), ("", true)] {
            let (kind, source) = (format!("Paid{pad}"), format!("orders{pad}"));
            for filter in [billing().message_type(&kind), billing().source(&source)] {
                let letters = admin.dead_letters().count(&filter).await.unwrap();
                let waiting = admin.messages().count_waiting(&filter).await.unwrap();
                assert_eq!((letters > 0, waiting > 0), (is_found, is_found), "{filter}");
            }
            let unsent = admin.outbox().count_unsent(&format!("receipts{pad}")).await;
            assert_eq!(unsent.unwrap(), u64::from(is_found));
            let change = Reassignment::new("billing", "orders")
                .message_type(kind)
                .to_type("Settled");
            let moved = admin.messages().reassign(&change).await.unwrap().moved;
            assert_eq!(moved, u64::from(is_found));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_confirmation_covers_only_the_rows_as_they_were_and_counts_once() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, url) = (&incident.sandbox, &serve(&incident.sandbox.pool).await);
        let [first, second] =
            ["bad-1", "bad-2"].map(|id| format!("inbox_dead_letters WHERE message_id = '{id}'"));
        let (changed, unchanged) = (incident.id(&first).await, incident.id(&second).await);
        let discard = |id| confirmation(url, format!("action=discard&target={id}"));
        let (stale, repeated) = (discard(changed).await, discard(unchanged).await);
        let retry = confirmation(url, "action=outbox-retry-all".to_owned()).await;
        let admin = sandbox.admin().await;
        let waiting = Filter::new()
            .consumer("billing")
            .as_of(admin.now().await.unwrap());
        // SQLite's clock has milliseconds.
        tokio::time::sleep(Duration::from_millis(5)).await;

        admin.dead_letters().replay(changed).await.unwrap();
        sandbox
            .until_count(1, &format!("{first} AND status = 'open'"))
            .await;
        sandbox.publish(order("slow-2"));
        sandbox.publish(order("loud-2").with_body(r#"{"account":"acc-2","amount":1}"#));
        sandbox
            .until_count(2, "inbox_outbox WHERE status = 'dead'")
            .await;
        sandbox
            .until_count(1, "inbox_messages WHERE message_id = 'slow-2'")
            .await;
        incident.running.stop().await;
        // A message that was written before the confirmation can also die after it.
        sandbox
            .run(&format!(
                "UPDATE inbox_outbox SET created_at = {}",
                Db::in_seconds(-60)
            ))
            .await;

        assert!(
            submit(url, &stale)
                .await
                .contains("was reopened or replayed")
        );
        assert_eq!(
            sandbox.count(&format!("{first} AND status = 'open'")).await,
            1
        );
        for _ in 0..2 {
            // A redirect has no body.
            assert_eq!(submit(url, &repeated).await, "");
        }
        sandbox
            .until_count(1, &format!("{second} AND status = 'discarded'"))
            .await;
        assert_eq!(
            sandbox
                .count("inbox_audit WHERE action LIKE 'discard%'")
                .await,
            1
        );
        submit(url, &retry).await;
        sandbox
            .until_count(1, "inbox_audit WHERE result = '1 due now'")
            .await;
        assert_eq!(
            sandbox
                .count("inbox_outbox WHERE status = 'dead' AND caused_by = 'loud-2'")
                .await,
            1
        );
        assert_eq!(
            admin
                .messages()
                .dead_letter_all(&waiting, drop)
                .await
                .unwrap(),
            1
        );
        assert_eq!(
            sandbox
                .count("inbox_messages WHERE message_id = 'slow-2' AND status = 'pending'")
                .await,
            1
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn the_result_of_a_long_action_outlives_its_request_and_its_process() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, serve(&incident.sandbox.pool).await);
    incident.running.stop().await;
    sandbox
        .run(
            "UPDATE inbox_dead_letters SET reason = 'handler_committed' WHERE message_id = 'bad-1'",
        )
        .await;
    let replay = "dead-letters replay --all --consumer billing --yes";
    inbox(&sandbox.url, replay, 1).await;
    let (client, result) = (Client::default(), format!("{url}?view=dead-letters&done=1"));
    let page = client.get(&result).await;
    assert!(
        page.text().contains("needs a forced replay"),
        "{}",
        page.text()
    );

    sandbox.run("UPDATE inbox_audit SET result = NULL").await;
    let page = client.get(&result).await;
    assert!(page.text().contains("was interrupted") && !page.text().contains("still running"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_action_that_a_lock_keeps_from_the_audit_log_still_has_a_result() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, serve(&incident.sandbox.pool).await);
    incident.running.stop().await;
    let mut backup = sandbox.pool.begin().await.unwrap();
    let lock = sqlx::raw_sql("LOCK TABLE inbox_audit IN SHARE MODE");
    lock.execute(&mut *backup).await.unwrap();
    let (client, cookie) = (Client::default(), format!("inbox_token={TOKEN}"));
    let form = format!("token={TOKEN}&action=pause-consumer&target=invoices");
    let response = client
        .post(&url, &[("cookie", cookie.as_str())], form)
        .await;
    let result = format!("{url}{}", response.header("location").unwrap());
    eventually("the page shows the failure", || async {
        let page = client.get(&result).await;
        let has_failed = page.text().contains("The action failed");
        assert!(has_failed || page.text().contains("waiting for the database"));
        has_failed
    })
    .await;
    assert_eq!(
        sandbox
            .count("inbox_consumers WHERE paused_at IS NOT NULL")
            .await,
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_keeps_its_combining_marks_and_a_count_names_its_period() {
    let incident = Incident::<Postgres>::new().await;
    let url = &incident.sandbox.url;
    inbox(url, "consumers pause invoices --by लक्ष्मी", 0).await;
    let output = inbox(url, "consumers show invoices", 0).await;
    assert!(
        output.contains("\"लक्ष्मी\"") && !output.contains("\\u{94d}"),
        "{output}"
    );
    assert!(output.contains("PERIOD"), "{output}");
    incident.running.stop().await;
}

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
    incident.running.stop().await;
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
    let retry = "waiting retry --all --consumer billing --state blocked --yes";
    assert_says(url, retry, 2, "only delayed messages").await;
    assert_says(url, "dead-letters list --since 2020-01-05", 0, "bad-1").await;

    let separator = if url.contains('?') { '&' } else { '?' };
    for (parameter, remedy) in [
        ("currentSchema=shop", "--schema"),
        ("ssl=true", "remove it"),
        ("application_name=ada@desk&schema=shop", "--schema"),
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
    use inbox_guarantees::{BuilderExt as _, OrderPlaced};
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

#[tokio::test(flavor = "multi_thread")]
async fn dead_lettering_all_counts_the_messages_that_ran_before_their_batch() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, &url_of(&incident.sandbox));
    sandbox.publish(order("slow-2"));
    let waiting = "inbox_messages WHERE message_id LIKE 'slow-%' AND status = 'pending'";
    sandbox.until_count(2, waiting).await;
    incident.running.stop().await;
    // The first dead letter uses up its batch's time. The second message finishes as that batch ends.
    let finish_second = "
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep(0.6);
            DELETE FROM inbox_messages WHERE message_id = 'slow-2';
            RETURN new;
        END $$;
        CREATE TRIGGER slow BEFORE INSERT ON inbox_dead_letters FOR EACH ROW EXECUTE FUNCTION slow()";
    sandbox.run(finish_second).await;

    let command = "waiting dead-letter --consumer billing --yes";
    assert_says(url, command, 0, "1 dead-lettered, and 1 no longer waited").await;
}
