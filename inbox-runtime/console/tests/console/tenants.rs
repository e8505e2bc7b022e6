//! An incident of two tenants with the same ids and keys: filters, causes, and the exits of waiting messages.

use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, TestDatabase as _, on_each_database_tiered, order};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{AdminError, Filter};
use inbox_runtime::{Envelope, HandlerError, Place, SourceConfig};
use serde_json::Value;
use sqlx::Postgres;

use crate::browser::Browser;
use crate::cli::{asked, inbox, url_of};
use crate::dashboard::{look_at, serve};
use crate::incident::{Incident, Served, World};

/// Returns an order that is booked to the account `TENANT-1`.
fn order_of(tenant: &str, id: &str) -> Envelope {
    let payload = format!(r#"{{"account":"{tenant}-1","amount":100}}"#);
    order(id)
        .with_body(payload)
        .header("tenant", tenant.to_owned())
}

/// Each tenant has two dead letters, a postponed message, a blocked key, and a key that waits for the year 2062.
async fn tenant_incident<Db: Served>() -> Incident<Db> {
    let (sandbox, world) = (Db::fresh(10).await, World::default());
    let ([charge, invoice], vault) = (Db::handlers(), world.clone());
    let queue = sandbox
        .broker
        .queue("orders")
        .with_capabilities(Capabilities::new());
    let orders = SourceConfig::new(queue).transform(move |envelope: Envelope| {
        let is_open = vault.is_fixed() || envelope.id.as_deref() != Some("sealed");
        let down = HandlerError::retry_after(Duration::from_hours(1), "the vault is down");
        std::future::ready(is_open.then_some(envelope).ok_or(down))
    });
    let inbox = sandbox
        .builder()
        .tenant(Place::Header("tenant".into()))
        .source("orders", orders.id(Place::IdProperty))
        .source("bills", sandbox.broker.queue("bills"))
        .register(charge)
        .register(invoice)
        .state(world.clone())
        .poll_interval(Duration::from_millis(50));
    let running = inbox.start().await;
    // One name ends with the other.
    for tenant in ["acme", "é_acme"] {
        for id in ["bad-1", "slow-1"] {
            sandbox.publish(order_of(tenant, id));
        }
        let far = order_of(tenant, "far").header("due", "2062-01-01T00:00:00Z");
        sandbox.broker.publish("bills", far.key("bob"));
        for (id, key) in [("ok-3", "bob"), ("bad-2", "ada"), ("ok-2", "ada")] {
            sandbox
                .broker
                .publish("bills", order_of(tenant, id).key(key));
        }
    }
    sandbox.until_acked().await;
    let incident = Incident {
        sandbox,
        world,
        running,
    };
    incident.sandbox.until_count(4, "inbox_dead_letters").await;
    incident
}

/// Runs a list command, and returns some columns of its rows, sorted.
async fn listed(url: &str, arguments: &str, columns: &[&str]) -> Vec<String> {
    let output = asked(url, arguments, 0).await;
    let rows = output
        .as_object()
        .unwrap()
        .values()
        .find_map(Value::as_array);
    let text = |cell: &Value| cell.as_str().map_or(cell.to_string(), str::to_owned);
    let line = |row: &Value| Vec::from_iter(columns.iter().map(|name| text(&row[name]))).join(" ");
    let mut lines = Vec::from_iter(rows.unwrap().iter().map(line));
    lines.sort();
    lines
}

async fn waiting_id(url: &str, tenant: &str, id: &str) -> String {
    let list = format!("waiting list --tenant {tenant} --message-id {id}");
    listed(url, &list, &["id"]).await.join(" ")
}

async fn changed(url: &str, arguments: &str) -> Value {
    asked(url, &format!("{arguments} --yes"), 0).await["changed"].take()
}

/// Waits until a tenant's ledger has exactly these ids, in any order.
async fn booked<Db: Served>(incident: &Incident<Db>, tenant: &str, ids: &[&str]) {
    let rows = format!("ledger WHERE account = '{tenant}-1'");
    incident.sandbox.until_count(ids.len() as i64, &rows).await;
    let select = format!("SELECT msg_id FROM {rows} ORDER BY msg_id");
    assert_eq!(incident.sandbox.texts(&select).await, ids);
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn one_tenant_is_repaired_without_touching_the_other() {
        let incident = tenant_incident::<Db>().await;
        let (url, columns) = (
            &url_of(&incident.sandbox),
            ["tenant", "message_id", "ordering_key"],
        );
        // This id begins like the stored form of another.
        incident
            .sandbox
            .publish(order_of("é_acme", "bad-1\x1Facme"));
        incident
            .sandbox
            .publish(Envelope::new("{}").header("tenant", "acme"));
        incident.sandbox.until_count(6, "inbox_dead_letters").await;
        for (list, rows) in [
            (
                "dead-letters list --message-id bad-1",
                &["acme bad-1 null", "é_acme bad-1 null"][..],
            ),
            (
                "dead-letters list --tenant acme",
                &["acme bad-1 null", "acme bad-2 null", "acme null null"],
            ),
            (
                "waiting list --tenant é_acme --message-id far --message-id ok-2",
                &["é_acme far bob", "é_acme ok-2 ada"],
            ),
            ("blocked list --tenant acme", &["acme bad-2 ada"]),
        ] {
            assert_eq!(listed(url, list, &columns).await, rows, "{list}");
        }
        let admin = incident.sandbox.admin().await;
        for count in [500, 2000] {
            let ids = Filter::new().message_ids((0..count).map(|n| format!("bad-{n}")));
            assert_eq!(admin.dead_letters().count(&ids).await.unwrap(), 4);
        }

        incident.world.fix();
        assert_eq!(
            changed(
                url,
                "dead-letters replay --all --all-consumers --tenant acme --reason rejected"
            )
            .await,
            2
        );
        assert_eq!(
            changed(url, "waiting retry --all --all-consumers --tenant acme").await,
            1
        );
        booked(&incident, "acme", &["bad-1", "bad-2", "ok-2", "slow-1"]).await;
        let head = listed(url, "blocked list", &["head"]).await.join(" ");
        changed(url, &format!("blocked skip {head}")).await;
        assert_eq!(
            changed(
                url,
                "dead-letters discard --all --all-consumers --tenant é_acme"
            )
            .await,
            3
        );
        incident
            .sandbox
            .until_count(3, "inbox_messages WHERE status = 'done'")
            .await;
        assert_eq!(
            listed(url, "processed list --tenant é_acme", &columns).await,
            ["é_acme ok-2 null"]
        );
        assert_eq!(changed(url, "processed rerun --all-consumers --tenant é_acme --message-id ok-2 --rerun-id 7 --reason vat").await, 1);
        booked(&incident, "é_acme", &["ok-2", "ok-2"]).await;
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn dead_letters_are_replayed_by_cause_and_discarded_by_time() {
        let incident = tenant_incident::<Db>().await;
        let url = &url_of(&incident.sandbox);
        incident
            .sandbox
            .publish(order_of("acme", "bad-3").with_body(r#"{"account":"main","amount":1}"#));
        incident.sandbox.until_count(5, "inbox_dead_letters").await;
        assert_eq!(
            listed(
                url,
                "dead-letters causes",
                &["count", "consumer", "pattern"]
            )
            .await,
            [
                "1 billing the account main is closed",
                "2 billing the account * is closed",
                "2 invoices the account * is closed",
            ]
        );
        incident.world.fix();
        let largest = listed(
            url,
            "dead-letters causes --consumer billing --limit 1",
            &["id"],
        )
        .await
        .join(" ");
        assert_eq!(
            changed(
                url,
                &format!("dead-letters replay --all --all-consumers --cause {largest}")
            )
            .await,
            2
        );
        booked(&incident, "acme", &["bad-1"]).await;
        let log = incident
            .sandbox
            .admin()
            .await
            .audit_log(&Filter::new())
            .await
            .unwrap()
            .entries;
        // An error's text would outlive `erase` there.
        assert!(log[0].action.contains(&largest), "{log:?}");

        let set = format!(
            "first_failed_at = {0}, last_failed_at = {0}",
            Db::in_seconds(-3600)
        );
        incident
            .sandbox
            .run(&format!(
                "UPDATE inbox_dead_letters SET {set} WHERE tenant <> 'acme'"
            ))
            .await;
        let cause = &asked(url, "dead-letters causes", 0).await["causes"][0];
        let [first, last] =
            ["first_failed_at", "last_failed_at"].map(|name| cause[name].as_str().unwrap());
        let discard = "dead-letters discard --all --consumer invoices";
        assert_eq!(changed(url, &format!("{discard} --until {first}")).await, 0);
        assert!(
            inbox(url, &format!("{discard} --since {last}"), 1)
                .await
                .contains(last)
        );
        assert_eq!(changed(url, &format!("{discard} --since {last}")).await, 1);
        booked(&incident, "acme", &["bad-1", "ok-2"]).await;
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_waiting_message_can_be_inspected_and_has_an_exit() {
        let incident = tenant_incident::<Db>().await;
        let (url, pool) = (&url_of(&incident.sandbox), &incident.sandbox.pool);
        let far = waiting_id(url, "é_acme", "far").await;
        let behind = waiting_id(url, "é_acme", "ok-3").await;
        assert!(
            inbox(url, &format!("waiting retry {behind}"), 1)
                .await
                .contains("after the earlier messages")
        );
        assert!(
            inbox(url, &format!("waiting retry {far}"), 1)
                .await
                .contains("scheduled for 2062")
        );
        changed(url, &format!("waiting retry {far}")).await;
        booked(&incident, "é_acme", &["far", "ok-3"]).await;
        assert!(
            inbox(url, &format!("waiting dead-letter {far} --yes"), 2)
                .await
                .contains("is not waiting")
        );

        let removed = waiting_id(url, "é_acme", "slow-1").await;
        let orphan = format!(
            "consumer_name = 'removed', next_attempt_at = {}",
            Db::in_seconds(-3600)
        );
        Db::run(
            pool,
            &format!("UPDATE inbox_messages SET {orphan} WHERE id = {removed}"),
        )
        .await;
        incident.sandbox.deliver(order_of("acme", "sealed")).await;
        let unrouted = async || {
            incident
                .id("inbox_messages WHERE message_id IS NULL")
                .await
                .to_string()
        };
        for (id, state) in [
            (unrouted().await, "delayed"),
            (waiting_id(url, "acme", "slow-1").await, "delayed"),
            (waiting_id(url, "acme", "far").await, "scheduled"),
            (waiting_id(url, "acme", "ok-2").await, "blocked"),
            (removed, "due"),
        ] {
            let shown = asked(url, &format!("waiting show {id}"), 0).await;
            assert!(
                shown["message"]["state"] == state
                    && shown["payload"].to_string().contains("acme-1"),
                "{shown}"
            );
            changed(url, &format!("waiting dead-letter {id}")).await;
        }
        incident.world.fix();
        incident
            .sandbox
            .broker
            .publish_redelivered("orders", order_of("acme", "slow-1"));
        incident.sandbox.until_acked().await;
        booked(&incident, "acme", &["ok-3"]).await;
        assert_eq!(
            changed(url, "dead-letters discard --all --consumer removed").await,
            1
        );
        incident
            .sandbox
            .until_count(
                0,
                "inbox_messages WHERE consumer_name = 'removed' OR message_id IS NULL",
            )
            .await;

        // A replay that no process takes returns to its own dead letter.
        let set_recipients = |recipients| {
            format!("UPDATE inbox_dead_letters SET recipients = {recipients} WHERE tenant IS NULL")
        };
        let letter = incident
            .id("inbox_dead_letters WHERE recipients = 'billing'")
            .await;
        Db::run(pool, &set_recipients("'removed'")).await;
        changed(url, &format!("dead-letters replay {letter}")).await;
        changed(url, &format!("waiting dead-letter {}", unrouted().await)).await;
        assert_eq!(
            incident
                .id("inbox_dead_letters WHERE tenant IS NULL AND status = 'open'")
                .await,
            letter
        );
        Db::run(pool, &set_recipients("'billing'")).await;

        assert_eq!(
            changed(
                url,
                "dead-letters replay --all --force --all-consumers --reason canceled --type OrderPlaced"
            )
            .await,
            4
        );
        booked(&incident, "acme", &["far", "ok-3", "sealed", "slow-1"]).await;
        changed(
            url,
            "dead-letters discard --all --all-consumers --tenant acme",
        )
        .await;
        booked(
            &incident,
            "acme",
            &["far", "ok-2", "ok-3", "sealed", "slow-1"],
        )
        .await;
        incident.running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_is_leased_at_the_same_time_is_not_dead_lettered() {
    let Incident {
        sandbox, running, ..
    } = tenant_incident::<Postgres>().await;
    running.stop().await;
    let id = waiting_id(&sandbox.url, "acme", "far")
        .await
        .parse::<i64>()
        .unwrap();
    let admin = sandbox.admin().await;
    let mut worker = sandbox.pool.begin().await.unwrap();
    let lease = sqlx::query("UPDATE inbox_messages SET status = 'processing' WHERE id = $1");
    lease.bind(id).execute(&mut *worker).await.unwrap();
    let operator = tokio::spawn(async move { admin.messages().dead_letter(id).await });
    Postgres::until_one_waits(&sandbox.pool).await;
    worker.commit().await.unwrap();
    let result = operator.await.unwrap();
    assert!(
        matches!(result, Err(AdminError::NotWaiting { .. })),
        "{result:?}"
    );
    assert_eq!(sandbox.dead_letters().await, ["rejected"; 4]);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_dashboard_replays_a_cause_and_resolves_waiting_messages_of_one_tenant() {
        let (incident, browser) = tokio::join!(tenant_incident::<Postgres>(), Browser::start());
        let url = serve(&incident.sandbox.pool).await;
        let slow = waiting_id(&incident.sandbox.url, "acme", "slow-1").await;
        let views = [
            "dead-letters&tenant=acme",
            "waiting&tenant=acme",
            &format!("waiting&id={slow}"),
        ];
        look_at(&browser, &url, &views).await;
        browser.sees("the bank is down").await;

        incident.world.fix();
        browser.click("Causes", "").await;
        browser.enter("tenant", "acme").await;
        browser.sees("\n1\t").await;
        browser.click("Open", "billing").await;
        browser.sees("1 dead letter").await;
        browser.sees("Cause: the account * is closed").await;
        browser.click("Replay all", "").await;
        browser.sees("cause = \"the account * is closed").await;
        browser.click("Confirm", "").await;
        browser.sees("1 changed").await;
        browser
            .go(&format!("{url}?view=dead-letters&until=2020-01-01T00:00Z"))
            .await;
        browser.sees("0 dead letters").await;

        browser.go(&format!("{url}?view=waiting&tenant=acme")).await;
        browser.select("far").await;
        browser.click("Retry selected", "").await;
        browser.click("Confirm", "").await;
        booked(&incident, "acme", &["bad-1", "far", "ok-3"]).await;
        browser.go(&format!("{url}?view=waiting")).await;
        browser.click("#", "far").await;
        browser.click("Dead-letter", "").await;
        browser.click("Confirm", "").await;
        browser.sees("dead-lettered.").await;
        booked(&incident, "é_acme", &["ok-3"]).await;
        incident.running.stop().await;
    }
}
