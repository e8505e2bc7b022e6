//! An erasure leaves nothing of a message in any table, or says what it has left.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::{Envelope, HandlerError, MessageId, Place, SourceConfig, Tx, inbox_handler};

use crate::cli::{asked, inbox, url_of};
use crate::dashboard::serve;
use crate::results::{confirmation, submit};

/// Searches every column of every table of the inbox, and returns the tables with `marker`, without their prefix.
pub(crate) async fn leaks<Db: TestDatabase>(sandbox: &Sandbox<Db>, marker: &str) -> Vec<String> {
    let hex = String::from_iter(marker.bytes().map(|byte| format!("{byte:02x}")));
    let columns = match <Db as sqlx::Database>::NAME {
        "SQLite" => {
            "SELECT t.name || ' ' || c.name FROM sqlite_schema AS t, pragma_table_info(t.name) AS c"
        }
        "MySQL" => {
            "SELECT CAST(CONCAT(table_name, ' ', column_name) AS CHAR) FROM information_schema.columns WHERE table_schema = DATABASE()"
        }
        _ => {
            "SELECT table_name || ' ' || column_name FROM information_schema.columns WHERE table_schema = 'public'"
        }
    };
    let mut tables = Vec::new();
    for name in sandbox.texts(columns).await {
        let Some((table, column)) = name
            .strip_prefix("inbox_")
            .and_then(|it| it.split_once(' '))
        else {
            continue;
        };
        let condition = match <Db as sqlx::Database>::NAME {
            "PostgreSQL" => format!("t.{column}::text ~ '{marker}|{hex}'"),
            _ => format!("instr(t.{column}, '{marker}') > 0"),
        };
        if sandbox
            .count(&format!("inbox_{table} AS t WHERE {condition}"))
            .await
            > 0
        {
            tables.push(table.to_owned());
        }
    }
    tables.sort();
    tables.dedup();
    tables
}

fn of(account: &str, id: &str) -> Envelope {
    order(id).with_body(format!(r#"{{"account":"{account}","amount":3}}"#))
}

on_each_database_tiered!(
    /// Passes an order on through as many local messages as its amount says, and then to the broker.
    #[inbox_handler(consumer = "books", mode = "stored", order_by = "key")]
    async fn pass_on(mut order: OrderPlaced, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        order.amount -= 1;
        match order.amount {
            0 => tx.publish("receipts", &order).key(&order.account).await?,
            _ => {
                tx.publish("books", &order)
                    .key(&order.account)
                    .local()
                    .await?
            }
        };
        Ok(())
    }

    #[inbox_handler(consumer = "billing", from = "orders")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if id.as_str().starts_with("bad") {
            return Err(HandlerError::reject(format!("{} is closed", order.account)));
        }
        Ok(Db::bill(tx, &order, id.as_str()).await?)
    }

    #[inbox_handler(consumer = "billing", from = "orders")]
    async fn charge_at_last(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        static HAS_FAILED: AtomicBool = AtomicBool::new(false);
        if !HAS_FAILED.swap(true, Ordering::SeqCst) {
            let error = format!("{} is locked", order.account);
            return Err(HandlerError::retry_after(Duration::from_millis(10), error));
        }
        Ok(Db::bill(tx, &order, id.as_str()).await?)
    }

    /// Hands each order to the consumer that its account names, always under the same id.
    #[inbox_handler(consumer = "desk", from = "orders")]
    async fn hand_over(order: OrderPlaced, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        let job = tx.publish(&order.account[..3], &order);
        Ok(job.id("job-1").local().await.map(drop)?)
    }

    #[inbox_handler(consumer = "ada", from = "ada")]
    async fn for_ada(order: OrderPlaced, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(tx.publish("receipts", &order).await.map(drop)?)
    }

    #[inbox_handler(consumer = "bob", from = "bob")]
    async fn for_bob(order: OrderPlaced, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(tx.publish("receipts", &order).await.map(drop)?)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_erasure_stops_at_a_local_id_that_another_message_has_too() {
        let sandbox = &Db::fresh(10).await;
        let service = sandbox
            .inbox()
            .source("ada", SourceConfig::local())
            .source("bob", SourceConfig::local())
            .register(hand_over::handler())
            .register(for_ada::handler())
            .register(for_bob::handler())
            .relay(sandbox.broker.clone());
        let running = service.fast_polls().start().await;
        sandbox.publish(of("ada-secret", "m-1"));
        sandbox.publish(of("bob-secret", "m-2"));
        let sent = "inbox_outbox WHERE status = 'sent' AND destination = 'receipts'";
        sandbox.until_count(2, sent).await;
        running.stop().await;
        let url = &url_of(sandbox);

        let result = inbox(url, "erase m-1 --all-consumers --yes", 1).await;
        let remedy = "erase job-1 --all-consumers";
        assert!(result.contains(remedy), "{result}");
        assert_eq!(leaks(sandbox, "ada-secret").await, ["outbox"]);
        assert_eq!(leaks(sandbox, "bob-secret").await, ["messages", "outbox"]);
        inbox(url, &format!("{remedy} --yes"), 0).await;
        assert_eq!(leaks(sandbox, "ada-secret").await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_erasure_reaches_what_was_confirmed_with_its_keys_and_lists_later_rows() {
        let sandbox = &Db::fresh(10).await;
        let orders =
            SourceConfig::new(sandbox.broker.queue("orders")).tenant(Place::Header("to".into()));
        let service = sandbox.builder().source("orders", orders);
        let service = service.register(pass_on::handler());
        let running = service
            .relay(sandbox.broker.clone())
            .fast_polls()
            .start()
            .await;
        let receive = async |account: &str, count| {
            let body = format!(r#"{{"account":"{account}","amount":1}}"#);
            let message = order(&format!("m-{count}")).with_body(body);
            sandbox.publish(message.key(account).header("to", "acme"));
            for rows in [
                "inbox_outbox WHERE status = 'sent'",
                "inbox_messages WHERE done_at IS NOT NULL",
            ] {
                sandbox.until_count(count, rows).await;
            }
        };
        receive("ada-secret", 1).await;
        let dashboard = &serve(&sandbox.pool).await;
        let form = confirmation(dashboard, "action=erase&tenant=acme".to_owned()).await;
        // SQLite's clock has milliseconds.
        tokio::time::sleep(Duration::from_millis(5)).await;
        receive("bob-secret", 2).await;
        running.stop().await;
        // A process that is killed after the commit has not advanced the key.
        let unadvanced = "UPDATE inbox_messages SET claimed_at = done_at, done_at = NULL";
        sandbox.run(unadvanced).await;

        let page = submit(dashboard, &form).await;
        assert!(page.contains("2 rows have arrived"), "{page}");
        assert_eq!(leaks(sandbox, "ada-secret").await, [""; 0]);
        assert_eq!(leaks(sandbox, "bob-secret").await, ["messages", "outbox"]);
        let url = &url_of(sandbox);
        inbox(url, "erase --tenant acme --all-consumers --yes", 0).await;
        assert_eq!(leaks(sandbox, "bob-secret").await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_erasure_waits_for_the_report_of_an_error_that_a_retry_has_overcome() {
        let sandbox = &Db::fresh(10).await;
        let service = sandbox.inbox().register(charge_at_last::handler());
        let running = service.start().await;
        sandbox
            .until_count(1, "inbox_reports WHERE kind = 'process'")
            .await;
        sandbox.deliver(of("ada-secret", "m-1")).await;
        sandbox.until_count(1, "ledger").await;
        sandbox.until_count(0, "inbox_messages").await;

        let result = inbox(&url_of(sandbox), "erase m-1 --all-consumers --yes", 1).await;
        // On a busy machine, the report may be too late for the erasure.
        let is_named = result.contains("`inbox consumers show billing`");
        assert!(is_named || result.contains("has not reported"), "{result}");
        running.stop().await;
        assert_eq!(leaks(sandbox, "ada-secret").await, ["reports"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_erasure_follows_every_hop_and_a_published_id() {
        let sandbox = &Db::fresh(10).await;
        let orders = SourceConfig::new(sandbox.broker.queue("orders")).id_scope("shop");
        let service = sandbox
            .builder()
            .source("orders", orders)
            .source("books", SourceConfig::local());
        let service = service
            .register(pass_on::handler())
            .relay(sandbox.broker.clone());
        let running = service.fast_polls().start().await;
        for (account, id) in [("ada-secret", "m-1"), ("bob-secret", "m-2")] {
            sandbox.publish(of(account, id).key(account));
        }
        sandbox
            .until_count(2, "inbox_outbox WHERE status = 'sent'")
            .await;
        sandbox
            .until_count(0, "inbox_messages WHERE done_at IS NULL")
            .await;
        running.stop().await;
        let url = &url_of(sandbox);

        assert_eq!(
            asked(url, "erase m-1 --all-consumers --yes", 0).await["changed"],
            4
        );
        assert_eq!(leaks(sandbox, "ada-secret").await, [""; 0]);
        assert_eq!(leaks(sandbox, "bob-secret").await, ["messages", "outbox"]);

        let (admin, padded) = (sandbox.admin().await, Filter::new().message_ids([" m-2 "]));
        assert_ne!(admin.find(&padded).await.unwrap(), []);
        let sent = sandbox
            .texts("SELECT message_id FROM inbox_outbox WHERE erased_at IS NULL")
            .await;
        assert_eq!(
            asked(url, &format!("find {}", sent[0]), 0).await["records"][0]["state"],
            "sent"
        );
        inbox(url, &format!("erase {} --all-consumers --yes", sent[0]), 0).await;
        assert_eq!(leaks(sandbox, "bob-secret").await, ["messages"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_erasure_lists_the_rows_that_have_no_id_until_they_are_gone() {
        let sandbox = &Db::fresh(10).await;
        let deploy = |failure: Option<fn() -> HandlerError>| {
            let source = SourceConfig::new(sandbox.broker.queue("orders"))
                .id(Place::IdProperty)
                .unordered();
            let source = source.transform(move |it: Envelope| async move {
                failure.map_or(Ok(it), |new| Err(new()))
            });
            let service = sandbox
                .builder()
                .source("orders", source)
                .register(charge::handler());
            service.report_interval(None).fast_polls().start()
        };
        let (url, erase) = (&url_of(sandbox), "erase m-1 --all-consumers --yes");
        let is_left = async |text: &str| {
            let result = inbox(url, erase, 1).await;
            assert!(
                result.contains("may be left") && result.contains(text),
                "{result}"
            );
            assert_ne!(leaks(sandbox, "ada-secret").await, [""; 0]);
        };
        let running = deploy(Some(|| {
            HandlerError::retry_after(Duration::from_hours(1), "no key")
        }))
        .await;
        sandbox.deliver(of("ada-secret", "m-1")).await;
        running.stop().await;
        is_left("`inbox waiting show 1`").await;
        inbox(url, "waiting dead-letter 1 --yes", 0).await;
        let remedy = "dead-letters discard 1 --forget";
        is_left(remedy).await;

        inbox(url, "dead-letters replay 1", 0).await;
        let running = deploy(None).await;
        sandbox.until_count(1, "ledger").await;
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        is_left(remedy).await;
        let page = submit(&serve(&sandbox.pool).await, "action=erase&message_id=m-1").await;
        assert!(
            page.contains("Partly erased") && page.contains(remedy),
            "{page}"
        );
        inbox(url, &format!("{remedy} --yes"), 0).await;
        inbox(url, erase, 0).await;
        assert_eq!(leaks(sandbox, "ada-secret").await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_erasure_names_a_last_error_only_if_it_is_that_of_its_message() {
        let sandbox = &Db::fresh(10).await;
        let service = sandbox.inbox().register(charge::handler());
        let running = service
            .report_interval(Duration::from_millis(100))
            .start()
            .await;
        sandbox.deliver(of("bob-secret", "m-2")).await;
        sandbox.deliver(of("ada-secret", "bad-1")).await;
        running.stop().await;
        let url = &url_of(sandbox);
        inbox(url, "dead-letters discard 1 --yes", 0).await;

        inbox(url, "erase m-2 --all-consumers --yes", 0).await;
        let result = asked(url, "erase bad-1 --all-consumers --yes", 1).await;
        assert_eq!(result["changed"], 1);
        let left = result["left"][0].as_str().unwrap();
        assert!(left.contains("last error of `billing`"), "{result}");
        assert_eq!(leaks(sandbox, "ada-secret").await, ["reports"]);

        // A broker's error can quote a message too, and an alert does not say which.
        let alert = r#""alerts":[{"kind":"outbox_behind","subject":{},"detail":{"symptom":"","cause":"bob-secret"}}]"#;
        let report = format!(
            "'process', 'relay', '{{{alert}}}', {0}, {0}",
            Db::in_seconds(0)
        );
        sandbox.run(&format!("INSERT INTO inbox_reports (kind, name, report, written_at, expires_at) VALUES ({report})")).await;
        assert!(
            inbox(url, "erase m-2 --all-consumers --yes", 1)
                .await
                .contains("outbox_behind")
        );
    }
);
