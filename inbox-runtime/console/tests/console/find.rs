//! Finding messages and erasing their payloads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, on_each_database_tiered, order,
};
use inbox_runtime::admin::{Admin, AdminError, Filter, RerunRequest};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::schema::Tables;
use inbox_runtime::{
    Envelope, HandlerError, MessageId, Outcome, Place, ProcessRequest, SourceConfig, State, Steps,
    Tx, inbox_handler,
};
use serde_json::Value;
use sqlx::Postgres;

use crate::browser::Browser;
use crate::cli::{asked, inbox, url_of};
use crate::dashboard::{look_at, serve};
use crate::erasing::leaks;
use crate::incident::{Incident, World, book};

/// Returns an order with `TENANT-secret` in its payload and in a header.
fn secret(tenant: &str, id: &str) -> Envelope {
    order(id)
        .with_body(format!(r#"{{"account":"{tenant}-secret","amount":1}}"#))
        .header("tenant", tenant.to_owned())
        .header("name", format!("{tenant}-secret"))
}

fn summary(records: &Value) -> Vec<String> {
    let line = |record: &Value| {
        let cells = ["tenant", "consumer", "state", "waiting_state", "detail"]
            .map(|name| record[name].as_str());
        let erased = (record["is_erased"] == true).then_some("erased");
        Vec::from_iter(cells.into_iter().flatten().chain(erased)).join("/")
    };
    let mut lines = Vec::from_iter(records.as_array().unwrap().iter().map(line));
    lines.sort();
    lines
}

async fn found(url: &str, arguments: &str) -> Vec<String> {
    summary(&asked(url, &format!("find {arguments}"), 0).await["records"])
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "cards", from = "cards", mode = "stored")]
    async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        world: State<World>,
        calls: State<Arc<AtomicU32>>,
    ) -> Result<(), HandlerError> {
        let call = |_| {
            calls.0.fetch_add(1, SeqCst);
            std::future::ready(Ok::<_, HandlerError>(order.account.clone()))
        };
        steps.run("charge", call).await?;
        book(order, &mut *steps.begin().await, id, world).await
    }

    #[inbox_handler(consumer = "scoped", mode = "stored")]
    async fn scoped(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> sqlx::Result<()> {
        Db::bill(tx, &order, id.as_str()).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_senders_id_selects_a_scoped_message_but_never_two() {
        let sandbox = Db::fresh(10).await;
        let mut builder = sandbox
            .builder()
            .source("plain", sandbox.broker.queue("plain"));
        for name in ["bank", "shop"] {
            builder = builder.source(
                name,
                SourceConfig::new(sandbox.broker.queue(name)).id_scope(name),
            );
        }
        for (queue, id) in [
            ("bank", "1"),
            ("bank", "2"),
            ("shop", "2"),
            ("bank", "3"),
            ("plain", "3"),
        ] {
            sandbox.broker.publish(queue, order(id));
        }
        let running = builder.register(scoped::handler()).start().await;
        sandbox.until_count(5, "ledger").await;
        let url = &url_of(&sandbox);

        assert_eq!(
            found(url, "1").await,
            ["scoped/processed", "scoped/retained"]
        );
        assert_eq!(found(url, "2").await.len(), 4);
        assert!(
            inbox(url, "erase --all-consumers 2 --yes", 2)
                .await
                .contains("shop/2")
        );
        assert!(
            inbox(url, "erase --all-consumers 4 --yes", 1)
                .await
                .contains("Not found")
        );
        inbox(url, "erase --all-consumers 1 --yes", 0).await;
        let result = inbox(url, "erase --all-consumers 3 --yes", 1).await;
        assert!(
            result.contains("`inbox erase bank/3 --all-consumers`"),
            "{result}"
        );
        running.stop().await;
        let erased = "SELECT count(*) FROM inbox_messages WHERE length(payload) = 0";
        for condition in ["TRUE", "message_id IN ('bank/1', '3')"] {
            assert_eq!(
                sandbox.number(&format!("{erased} AND {condition}")).await,
                2
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_tenant_is_found_and_erased_and_nothing_runs_twice() {
        let (sandbox, world) = (Db::fresh(10).await, World::default());
        let calls = Arc::new(AtomicU32::new(0));
        let service = sandbox
            .builder()
            .tenant(Place::Header("tenant".into()))
            .source("cards", sandbox.broker.queue("cards"))
            .register(charge::handler())
            .relay(world.clone())
            .state(world.clone())
            .state(Arc::clone(&calls))
            .report_interval(None)
            .poll_interval(Duration::from_millis(50));
        let service = service.build().await.unwrap();
        let admin = service.admin().as_operator("ada");
        let incident = Incident {
            sandbox,
            world,
            running: Running::start(service),
        };
        let (url, pool) = (&url_of(&incident.sandbox), &incident.sandbox.pool);
        for (tenant, id) in [
            ("acme", "loud-1"),
            ("acme", "bad-1"),
            ("acme", "bad-10"),
            ("zeta", "loud-1"),
        ] {
            incident.sandbox.broker.publish("cards", secret(tenant, id));
        }
        incident.sandbox.until_count(2, "inbox_dead_letters").await;
        incident
            .sandbox
            .until_count(2, "inbox_outbox WHERE status = 'dead'")
            .await;

        assert_eq!(found(url, "loud-1").await.len(), 8);
        assert_eq!(
            asked(url, "find loud", 1).await["consumers"][0]["processed_retention"],
            15.0 * 86_400.0
        );
        assert_eq!(
            summary(
                &asked(url, "erase --all-consumers --tenant acme --yes", 1).await["unfinished"]
            ),
            [
                "acme/cards/dead_lettered/rejected",
                "acme/cards/dead_lettered/rejected",
                "acme/unsent/receipts",
            ]
        );
        assert!(matches!(
            admin.erase(&Filter::new().all_consumers()).await,
            Err(AdminError::EmptyFilter)
        ));

        incident.world.fix();
        for command in [
            "dead-letters replay --message-id bad-1",
            "dead-letters discard --forget",
            "outbox retry",
        ] {
            inbox(url, &format!("{command} --all --all-consumers --yes"), 0).await;
        }
        incident
            .sandbox
            .until_count(3, "inbox_messages WHERE status = 'done'")
            .await;
        incident
            .sandbox
            .until_count(2, "inbox_outbox WHERE status = 'sent'")
            .await;
        let failed = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) \
                      VALUES ('lost\x1Facme\x1F', 'cards', 1, 'acme-secret')";
        Db::run(pool, failed).await;
        assert_eq!(
            asked(url, "erase --all-consumers loud-1 --tenant acme --yes", 0).await["changed"],
            3
        );
        assert_eq!(
            found(url, "loud-1 --tenant acme").await,
            [
                "acme/cards/processed",
                "acme/cards/retained/erased",
                "acme/cards/step_completed/charge/erased",
                "acme/sent/receipts/erased",
            ]
        );
        assert_eq!(leaks(&incident.sandbox, "acme-secret").await.len(), 4);
        // The producer may send the forgotten message again, so its step is unfinished for a day.
        let refused = asked(url, "erase --all-consumers --tenant acme --yes", 1).await;
        assert_eq!(
            summary(&refused["unfinished"]),
            ["acme/cards/step_completed/charge"]
        );
        let two_days_ago = Db::in_seconds(-2 * 86_400);
        Db::run(
            pool,
            &format!("UPDATE inbox_steps SET written_at = {two_days_ago}"),
        )
        .await;
        inbox(url, "erase --all-consumers --tenant acme --yes", 0).await;
        assert_eq!(leaks(&incident.sandbox, "acme-secret").await, [""; 0]);
        assert_eq!(
            leaks(&incident.sandbox, "zeta-secret").await,
            ["messages", "outbox", "steps"]
        );

        let replay = admin
            .dead_letters()
            .force_replay(incident.id("inbox_dead_letters").await)
            .await;
        assert!(
            matches!(replay, Err(AdminError::Erased { .. })),
            "{replay:?}"
        );
        let rerun = "processed rerun --all-consumers --tenant acme --rerun-id 1 --reason vat --yes";
        let said = inbox(url, rerun, 1).await;
        assert!(
            said.contains("queued 0 messages") && said.contains("no longer has the payload of 2"),
            "{said}"
        );
        // After its claim has expired, only the erased row identifies a copy.
        Db::run(
            pool,
            "DELETE FROM inbox_processed_messages WHERE message_id LIKE 'loud%'",
        )
        .await;
        for id in ["loud-1", "bad-1", "bad-10"] {
            incident.sandbox.broker.publish("cards", secret("acme", id));
        }
        incident.sandbox.until_acked().await;
        incident
            .sandbox
            .until_count(
                1,
                "inbox_attempts WHERE last_failure LIKE '%operator erased%'",
            )
            .await;
        incident
            .sandbox
            .until_count(0, "inbox_dead_letters WHERE reason = 'collision'")
            .await;
        incident.sandbox.until_count(3, "ledger").await;
        assert_eq!(calls.load(SeqCst), 4);

        assert!(
            inbox(url, "erase --all-consumers loud-1", 1)
                .await
                .contains("in any tenant")
        );
        incident.sandbox.broker.publish("cards", order("stray"));
        incident.sandbox.until_acked().await;
        assert_eq!(
            found(url, "stray").await,
            ["cards/dead_lettered/invalid_tenant"]
        );
        assert_eq!(
            asked(url, "erase --all-consumers stray --yes", 1).await["unfinished"][0]["message_id"],
            "stray"
        );
        // A replay must not run it under the placeholder for its tenant.
        inbox(
            url,
            "dead-letters replay --all --all-consumers --message-id stray --yes",
            0,
        )
        .await;
        incident
            .sandbox
            .until_count(2, "inbox_dead_letters WHERE reason = 'invalid_tenant'")
            .await;
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replayed_dead_letter_expires_and_gets_its_payload_back_if_it_fails_again() {
        let incident = Incident::<Db>::new().await;
        let (url, pool) = (&url_of(&incident.sandbox), &incident.sandbox.pool);
        assert_eq!(found(url, "ok-2").await, ["invoices/waiting/blocked/bad-2"]);
        for (id, days) in [("bad-1", 8), ("bad-2", 6)] {
            let time = Db::in_seconds(-days * 86_400);
            let update = format!(
                "UPDATE inbox_dead_letters SET status = 'replayed', replayed_at = {time} WHERE message_id = '{id}'"
            );
            Db::run(pool, &update).await;
        }
        inbox(url, "purge --all-consumers --yes", 0).await;
        incident
            .sandbox
            .until_count(1, "inbox_dead_letters WHERE length(payload) = 0")
            .await;
        let id = incident
            .id("inbox_dead_letters WHERE length(payload) = 0")
            .await;
        incident.sandbox.publish(order("bad-1"));
        incident
            .sandbox
            .until_count(3, "inbox_dead_letters WHERE status = 'open'")
            .await;
        incident.world.fix();
        inbox(url, &format!("dead-letters replay {id}"), 0).await;
        incident
            .sandbox
            .until_count(1, "ledger WHERE msg_id = 'bad-1'")
            .await;
        incident.running.stop().await;

        // Without a consumer, the replay waits under another id.
        Db::run(
            pool,
            "UPDATE inbox_dead_letters SET recipients = consumer_name, consumer_name = NULL",
        )
        .await;
        inbox(url, &format!("dead-letters replay {id} --force --yes"), 0).await;
        assert_eq!(
            asked(url, "erase --all-consumers bad-1 --yes", 1).await["unfinished"][0]["state"],
            "waiting"
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_a_concurrent_erasure_and_rerun_succeeds() {
    let incident = Incident::<Postgres>::new().await;
    incident
        .sandbox
        .broker
        .publish("bills", order("ok-8").key("8"));
    incident
        .sandbox
        .broker
        .publish("bills", order("ok-9").key("9"));
    incident
        .sandbox
        .until_count(2, "inbox_messages WHERE done_at IS NOT NULL")
        .await;
    incident.running.stop().await;
    let pool = &incident.sandbox.pool;
    let admin = Admin::open(pool.clone(), &Tables::default())
        .await
        .unwrap()
        .as_operator("ada");
    // The winner's change commits once the loser waits for it.
    let winner = async |update: &'static str| {
        let mut tx = pool.begin().await.unwrap();
        sqlx::query(update).execute(&mut *tx).await.unwrap();
        tx
    };
    let commit = async |tx: sqlx::PgTransaction<'static>| {
        Postgres::until_one_waits(pool).await;
        tx.commit().await.unwrap();
    };
    let [first, second] =
        ["ok-8", "ok-9"].map(|id| Filter::new().all_consumers().message_ids([id]));

    let rerun =
        winner("UPDATE inbox_messages SET status = 'pending' WHERE message_id = 'ok-8'").await;
    let (erased, ()) = tokio::join!(admin.erase(&first), commit(rerun));
    assert!(
        matches!(erased, Err(AdminError::Unfinished { .. })),
        "{erased:?}"
    );
    let empty = "SELECT count(*) FROM inbox_messages WHERE length(payload) = 0";
    assert_eq!(Postgres::number(pool, empty).await, 0);

    let erase =
        winner("UPDATE inbox_messages SET erased_at = stored_at WHERE message_id = 'ok-9'").await;
    let (messages, request) = (admin.messages(), RerunRequest::new("1", "vat"));
    let (report, ()) = tokio::join!(messages.rerun(&second, request, |_| ()), commit(erase));
    assert_eq!(report.unwrap().queued, 0);
    assert_eq!(
        found(&incident.sandbox.url, "ok-9").await,
        ["invoices/processed", "invoices/retained/erased"]
    );
}

#[inbox_handler(consumer = "billing", created_at = "header:created-at")]
async fn timed(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_claim_is_found_and_finished_partitions_are_indexed() {
    let sandbox = Postgres::fresh(8).await;
    let retention = Retention::default().processed(Duration::from_hours(72));
    let builder = sandbox.builder().register(timed::handler());
    let service = builder
        .retention(retention.partitioned(Partitions::Daily))
        .build()
        .await
        .unwrap();
    let message = order("ok-1").header("created-at", jiff::Timestamp::now().to_string());
    let outcome = service.process(ProcessRequest::new(message)).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed);
    assert_eq!(found(&sandbox.url, "ok-1").await, ["billing/processed"]);

    // Only yesterday's partition is finished.
    let fill = "INSERT INTO inbox_partitioned_claims (created_at, message_id, consumer_name) \
                SELECT now() - n % 2 * interval '24 hours', n, 'billing' FROM generate_series(1, 2000) AS n; \
                ANALYZE inbox_partitioned_claims";
    sandbox.run(fill).await;
    inbox(&sandbox.url, "purge --all-consumers --yes", 0).await;
    let indexed = "SELECT count(*) FROM pg_indexes WHERE indexname ~ '^inbox_billing_.*_id$'";
    assert_eq!(sandbox.number(indexed).await, 1);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_dashboard_finds_and_erases_a_message() {
        let (incident, browser) = tokio::join!(Incident::<Postgres>::new(), Browser::start());
        let url = serve(&incident.sandbox.pool).await;
        look_at(
            &browser,
            &url,
            &["find&message_id=loud-1", "find&message_id=1001"],
        )
        .await;
        browser.sees("Retention").await;
        let has_tenants = "document.body.innerText.includes('tenant')";
        assert_eq!(browser.evaluate(has_tenants).await, false);
        browser.go(&format!("{url}?view=find")).await;
        browser.enter("message_id", "bad-1").await;
        browser.click("Erase", "").await;
        browser.sees("Nothing was erased").await;
        browser.click("Open", "dead-lettered").await;
        incident.world.fix();
        browser.click("Replay", "").await;
        incident
            .sandbox
            .until_count(1, "ledger WHERE msg_id = 'bad-1'")
            .await;
        browser
            .go(&format!("{url}?view=find&message_id=bad-1"))
            .await;
        browser.click("Erase", "").await;
        browser.click("Confirm", "").await;
        browser.sees("1 erased").await;
        incident.running.stop().await;
    }
}
