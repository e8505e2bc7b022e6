//! Two deliveries are the same message if and only if the producer gave them the same id.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, on_each_database, order,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::IdempotencyKey;
use inbox_runtime::{
    Envelope, HandlerError, MessageId, Place, SourceConfig, State, Tx, inbox_handler,
};

/// The documented maximum length of an id.
const N: usize = 255;

#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<(String, String)>>>);

impl Calls {
    fn note(&self, consumer: &str, key: String) -> usize {
        let mut calls = self.0.lock().unwrap();
        calls.push((consumer.to_owned(), key));
        calls.iter().filter(|(of, _)| of == consumer).count()
    }

    fn of(&self, consumer: &str) -> Vec<String> {
        let calls = self.0.lock().unwrap();
        calls
            .iter()
            .filter(|(of, _)| of == consumer)
            .map(|(_, key)| key.clone())
            .collect()
    }
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", id = "header:x-order")]
    async fn charge_by_header(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", id = "payload:/meta/id")]
    async fn charge_by_payload(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", id = "cloudevents")]
    async fn charge_by_event(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    /// Calls an external service before its work, and fails twice after the call.
    #[inbox_handler(consumer = "billing")]
    async fn call_and_charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        key: IdempotencyKey,
        State(calls): State<Calls>,
    ) -> Result<(), HandlerError> {
        if calls.note("billing", key.step("charge")) < 3 {
            return Err("failed after the call".into());
        }
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "notifications")]
    async fn call_and_notify(
        _order: OrderPlaced,
        _tx: &mut Tx<Db>,
        key: IdempotencyKey,
        State(calls): State<Calls>,
    ) -> Result<(), HandlerError> {
        calls.note("notifications", key.step("charge"));
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_id_of_maximum_length_is_processed_and_longer_ones_are_rejected_not_truncated() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox.inbox().serve(charge::handler()).fast_retries();
        let running = inbox.start().await;
        let long = |last: &str| format!("{}{last}", "a".repeat(N + 44));
        sandbox.publish(order(&long("1")));
        sandbox.publish(order(&long("2")));
        // The limit is in bytes, so 128 two-byte characters exceed it by one.
        sandbox.publish(order(&"é".repeat(N / 2 + 1)));
        let longest = "a".repeat(N);
        let wide = format!("{}b", "é".repeat(N / 2));
        sandbox.publish(order(&longest));
        sandbox.publish(order(&longest));
        sandbox.publish(order(&wide));
        sandbox.until_acked().await;
        running.stop().await;

        assert_eq!(sandbox.broker.settled().len(), 6);
        assert_eq!(sandbox.dead_letters().await, ["invalid_id"; 3]);
        for text in sandbox.dead_letter_texts().await {
            assert!(text.contains("bytes, at most 255"), "{text}");
        }
        let kept = sandbox
            .texts("SELECT message_id FROM inbox_dead_letters")
            .await;
        assert!(
            kept.contains(&long("1")) && kept.contains(&long("2")),
            "{kept:?}"
        );
        assert_eq!(sandbox.ledger_total().await, 2);
        sandbox.assert_stored_once(&longest).await;
        sandbox.assert_stored_once(&wide).await;
        let claimed = sandbox
            .texts("SELECT message_id FROM inbox_processed_messages")
            .await;
        assert!(claimed.iter().all(|id| id.len() == N), "{claimed:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_id_is_data_whatever_it_looks_like() {
        let odd = [
            "'",
            "''",
            "\\'",
            "\\",
            "\\x41",
            "E'\\\\x",
            "'); DROP TABLE ledger; --",
            "$1",
            "?1",
            "%s",
            "{}",
            "/*",
            "--",
            "\"",
            "a\r\n",
            "\t.",
            "é",
            "日本",
            "\u{202e}",
            "😀",
            "\u{feff}x",
            "a'::bytea",
        ];
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .serve(charge::handler())
            .concurrency(1)
            .build()
            .await
            .unwrap();
        // One worker takes them in a row, so every claim except the first follows a commit on the same session.
        for _ in 0..2 {
            for id in odd {
                let order = order(id)
                    .message_type(format!("OrderPlaced{id}"))
                    .correlation_id(id);
                sandbox.publish(order);
            }
        }
        let running = Running::start(inbox);
        sandbox.until_acked().await;
        running.stop().await;
        let mut stored = sandbox
            .texts("SELECT message_id FROM inbox_processed_messages")
            .await;
        let mut effects = sandbox.texts("SELECT msg_id FROM ledger").await;
        let correlated = "SELECT count(*) FROM inbox_processed_messages WHERE correlation_id = message_id \
                          AND message_type = 'OrderPlaced' || message_id";
        assert_eq!(
            sandbox.number(correlated).await,
            i64::try_from(odd.len()).unwrap()
        );
        let mut expected = odd.map(str::to_owned);
        expected.sort();
        stored.sort();
        effects.sort();
        assert_eq!(stored, expected);
        assert_eq!(effects, expected);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ids_are_compared_byte_for_byte() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox.inbox().serve(charge::handler()).fast_retries();
        let running = inbox.start().await;
        // Ids that differ in case, whitespace or Unicode normalization are different messages.
        let ids = [
            "m-1",
            "M-1",
            "m-1 ",
            " m-1",
            "caf\u{e9}",
            "cafe\u{301}",
            "m-1\n",
        ];
        for id in ids.iter().chain(&ids) {
            sandbox.publish(order(id));
        }
        sandbox.until_acked().await;
        running.stop().await;
        for id in ids {
            sandbox.assert_stored_once(id).await;
        }
        assert_eq!(sandbox.claims_total().await, ids.len() as i64);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn missing_empty_blank_and_null_ids_are_kept_as_dead_letters_and_nothing_is_retried() {
        let sandbox = Db::fresh(10).await;
        let source = SourceConfig::new(sandbox.broker.queue("orders"))
            .id([Place::IdProperty, Place::header("order-id")]);
        let inbox = sandbox
            .builder()
            .source("orders", source)
            .serve(charge::handler())
            .fast_retries();
        let running = inbox.start().await;
        let without_id = |note: &str| {
            Envelope::new(format!(
                r#"{{"account":"acc-1","amount":100,"note":"{note}"}}"#
            ))
            .message_type("OrderPlaced")
        };
        let bad = [
            without_id("absent"),
            without_id("empty").id(""),
            without_id("blank").id("   "),
            // An adapter turns a header without a value into an empty string.
            without_id("null").header("order-id", ""),
        ];
        for envelope in bad {
            sandbox.publish(envelope);
        }
        sandbox.deliver(order("m-2")).await;
        running.stop().await;

        let settled = sandbox.broker.settled();
        assert_eq!(settled.len(), 5, "{settled:?}");
        assert!(settled.iter().all(|s| s.delivery == 1), "{settled:?}");
        assert_eq!(sandbox.dead_letters().await, ["invalid_id"; 4]);
        let mut texts = sandbox.dead_letter_texts().await;
        texts.sort();
        for (text, expected) in texts.iter().zip([
            "is blank (from the message id property)",
            "is empty (from the header `order-id`)",
            "is empty (from the message id property)",
            "is missing: searched the message id property, the header `order-id`",
        ]) {
            assert!(text.contains(expected), "{texts:?}");
        }
        assert_eq!(sandbox.ledger_total().await, 1);
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(sandbox.claims_total().await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_tables_reject_a_missing_id_from_any_writer() {
        let sandbox = Db::fresh(10).await;
        // On PostgreSQL, a CHECK constraint would slow down every claim, so only the inbox rejects an empty id.
        let empty = (<Db as sqlx::Database>::NAME != "PostgreSQL").then_some("''");
        for id in std::iter::once("NULL").chain(empty) {
            let sql = format!(
                "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ({id}, 'billing')"
            );
            let refused = sqlx::raw_sql(sqlx::AssertSqlSafe(sql))
                .execute(&sandbox.pool)
                .await;
            assert!(refused.is_err(), "{id}");
        }
        assert_eq!(sandbox.claims_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_from_a_header_decides_instead_of_the_message_id() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .serve(charge_by_header::handler())
            .fast_retries();
        let running = inbox.start().await;
        // The producer sends the order again under another message id.
        sandbox.publish(order("a").header("x-order", "o-1"));
        sandbox.publish(order("b").header("x-order", "o-1"));
        sandbox.publish(order("b").header("x-order", "o-2"));
        sandbox.publish(order("c"));
        sandbox.publish(order("d").header("x-order", "o-3").header("x-order", "o-4"));
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("o-1").await;
        sandbox.assert_stored_once("o-2").await;
        assert_eq!(sandbox.ledger_total().await, 2);
        assert_eq!(sandbox.dead_letters().await, ["invalid_id"; 2]);
        let texts = sandbox.dead_letter_texts().await;
        assert!(
            texts.iter().all(|text| text.contains("x-order")),
            "{texts:?}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_from_the_payload_decides_instead_of_the_message_id() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .serve(charge_by_payload::handler())
            .fast_retries();
        let running = inbox.start().await;
        let with = |id: &str, meta: &str| {
            Envelope::new(format!(
                r#"{{"account":"acc-1","amount":100,"meta":{{"id":{meta}}}}}"#
            ))
            .id(id)
        };
        sandbox.publish(with("a", r#""o-1""#));
        sandbox.publish(with("b", r#""o-1""#));
        sandbox.publish(with("c", "17"));
        sandbox.publish(with("c", "17"));
        for unusable in ["null", "1.5", "[1]", "true", r#""""#] {
            sandbox.publish(with("c", unusable));
        }
        sandbox.deliver(Envelope::new("no JSON").id("d")).await;
        running.stop().await;
        sandbox.assert_stored_once("o-1").await;
        sandbox.assert_stored_once("17").await;
        assert_eq!(sandbox.ledger_total().await, 2);
        assert_eq!(sandbox.dead_letters().await, ["invalid_id"; 6]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cloud_events_are_told_apart_by_source_and_id_in_both_modes() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .serve(charge_by_event::handler())
            .fast_retries();
        let running = inbox.start().await;
        let binary = |source: &str, id: &str| {
            order("ignored")
                .header("ce-source", source.to_owned())
                .header("ce-id", id.to_owned())
        };
        let structured = |source: &str, id: &str| {
            Envelope::new(format!(
                r#"{{"specversion":"1.0","type":"OrderPlaced","source":"{source}","id":"{id}","data":{{"account":"acc-1","amount":100}}}}"#
            ))
            .content_type("application/cloudevents+json; charset=utf-8")
        };
        sandbox.publish(binary("/eu", "1"));
        sandbox.until_acked().await;
        // It has the same id, but other bytes.
        sandbox.publish(structured("/eu", "1"));
        sandbox.publish(binary("/us", "1"));
        // Without length prefixes, these two would have the same key.
        sandbox.publish(structured("a:b", "c"));
        sandbox.publish(structured("a", "b:c"));
        sandbox.until_acked().await;
        sandbox.publish(order("no-attributes"));
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(sandbox.ledger_total().await, 4);
        assert_eq!(sandbox.balance("acc-1").await, 400);
        assert_eq!(sandbox.claims_total().await, 4);
        assert_eq!(sandbox.dead_letters().await, ["collision", "invalid_id"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sources_with_an_id_scope_have_ids_of_their_own() {
        let sandbox = Db::fresh(10).await;
        let running = sandbox
            .builder()
            .source(
                "eu",
                SourceConfig::new(sandbox.broker.queue("eu")).id_scope("eu"),
            )
            .source(
                "us",
                SourceConfig::new(sandbox.broker.queue("us")).id_scope("us"),
            )
            .serve(charge::handler())
            .start()
            .await;
        for queue in ["eu", "us", "eu", "us"] {
            sandbox.broker.publish(queue, order("m-1"));
        }
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("eu/m-1").await;
        sandbox.assert_stored_once("us/m-1").await;
        assert_eq!(sandbox.ledger_total().await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sources_with_a_shared_id_space_deliver_one_message_between_them() {
        let sandbox = Db::fresh(10).await;
        let running = sandbox
            .builder()
            .source("old", sandbox.broker.queue("old"))
            .source("new", sandbox.broker.queue("new"))
            .shared_id_space(["old", "new"])
            .serve(charge::handler())
            .start()
            .await;
        for queue in ["old", "new", "old", "new"] {
            sandbox.broker.publish(queue, order("m-1"));
        }
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.ledger_total().await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn external_calls_keep_one_key_per_consumer_across_attempts_and_restarts() {
        let sandbox = Db::fresh(10).await;
        let calls = Calls::default();
        sandbox.publish(order("m-1"));
        // Each attempt runs in a new inbox, as after a restart.
        for attempt in 1..=3 {
            let inbox = sandbox
                .inbox()
                .serve(call_and_charge::handler())
                .fast_retries()
                .serve(call_and_notify::handler())
                .retry(RetryPolicy::default().first_delay(Duration::from_millis(500)))
                .state(calls.clone());
            let running = inbox.start().await;
            inbox_guarantees::eventually("the attempt", || async {
                calls.of("billing").len() >= attempt
            })
            .await;
            if attempt == 3 {
                sandbox.until_acked().await;
            }
            running.stop().await;
        }
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
        assert_eq!(sandbox.claims("m-1").await, 2);
        let billing = calls.of("billing");
        assert_eq!(billing.len(), 3);
        assert!(billing.iter().all(|key| *key == billing[0]), "{billing:?}");
        let notifications = calls.of("notifications");
        assert_eq!(notifications.len(), 1);
        assert_ne!(notifications[0], billing[0]);
    }
);

/// Errors are classified by code, so the server's language does not matter. SQLite has only English messages.
#[cfg(feature = "servers")]
mod slow {
    use super::*;
    use inbox_guarantees::Sandbox;
    use sqlx::mysql::MySqlPoolOptions;
    use sqlx::{Executor as _, MySql, Postgres};

    /// Allows one attempt, so a misclassified conflict becomes a dead letter.
    macro_rules! charge_once {
        ($name:ident, $Db:ty) => {
            #[inbox_handler(consumer = "billing", max_attempts = 1)]
            async fn $name(
                order: OrderPlaced,
                tx: &mut Tx<$Db>,
                id: MessageId,
            ) -> Result<(), HandlerError> {
                bill!($Db, order, id, tx);
                Ok(())
            }
        };
    }
    charge_once!(charge_on_postgres, Postgres);
    charge_once!(charge_on_mysql, MySql);

    async fn is_judged_by_its_code<H: Handler>(sandbox: &Sandbox<H::Db>, handler: H, speak: &str)
    where
        H::Db: TestDatabase,
    {
        let inbox = sandbox.inbox().serve(handler).fast_retries();
        let running = inbox.start().await;
        sandbox.run(speak).await;
        for id in ["m-1", "m-1", "m-2"] {
            sandbox.deliver(order(id)).await;
        }
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        sandbox.assert_stored_once("m-2").await;
        assert!(sandbox.dead_letters().await.is_empty());
        assert_eq!(
            sandbox.attempts("m-1").await,
            0,
            "a conflict of the claim counts nothing"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn database_errors_are_classified_by_code_in_any_language_on_postgres() {
        let mut sandbox = Postgres::fresh(10).await;
        sandbox.set("lc_messages", "de_DE.UTF-8").await;
        let error = sqlx::query("SELECT 1/0").execute(&sandbox.pool).await;
        let text = error.unwrap_err().to_string();
        assert!(
            text.contains("Division durch Null"),
            "the server speaks no German: {text}"
        );
        // Sequences are not rolled back, so each error occurs once at the claim and once in the handler.
        let speak = "CREATE FUNCTION speak() RETURNS trigger LANGUAGE plpgsql AS $$
             DECLARE conflict TEXT;
             BEGIN
                 CASE nextval(TG_ARGV[0]) WHEN 1 THEN conflict := '55P03'; WHEN 2 THEN conflict := '40001';
                 ELSE RETURN NEW; END CASE;
                 RAISE EXCEPTION 'Die Zeile ist gerade in Arbeit' USING ERRCODE = conflict;
             END $$;
             CREATE SEQUENCE claims;
             CREATE SEQUENCE work;
             CREATE TRIGGER speak BEFORE INSERT ON inbox_processed_messages
                 FOR EACH ROW EXECUTE FUNCTION speak('claims');
             CREATE TRIGGER speak BEFORE INSERT ON ledger FOR EACH ROW EXECUTE FUNCTION speak('work');";
        is_judged_by_its_code(&sandbox, charge_on_postgres::handler(), speak).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn database_errors_are_classified_by_code_in_any_language_on_mysql() {
        let mut sandbox = MySql::fresh(1).await;
        let options = Clone::clone(&*sandbox.pool.connect_options());
        sandbox.pool = MySqlPoolOptions::new()
            .max_connections(10)
            .after_connect(|conn, _| {
                Box::pin(async move {
                    conn.execute("SET lc_messages = 'de_DE'").await?;
                    Ok(())
                })
            })
            .connect_with(options)
            .await
            .unwrap();
        let error = sqlx::query("SELECT * FROM nothing")
            .execute(&sandbox.pool)
            .await;
        let text = error.unwrap_err().to_string();
        assert!(
            text.contains("existiert nicht"),
            "the server speaks no German: {text}"
        );
        // A MyISAM table is not rolled back, so it can serve as a sequence.
        let speak = |sequence: &str, table: &str| {
            format!(
                "CREATE TABLE {sequence} ENGINE = MyISAM SELECT 0 AS n;
                 CREATE TRIGGER speak_of_{sequence} BEFORE INSERT ON {table} FOR EACH ROW BEGIN
                 UPDATE {sequence} SET n = n + 1;
                 CASE (SELECT n FROM {sequence})
                 WHEN 1 THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205, MESSAGE_TEXT = 'Die Zeile ist in Arbeit';
                 WHEN 2 THEN SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213, MESSAGE_TEXT = 'Eine Verklemmung';
                 ELSE BEGIN END; END CASE; END;"
            )
        };
        let speak = speak("claims", "inbox_processed_messages") + &speak("work", "ledger");
        is_judged_by_its_code(&sandbox, charge_on_mysql::handler(), &speak).await;
    }
}
