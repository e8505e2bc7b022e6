//! A message that cannot be processed is dead-lettered once, intact and with its reason, and never loops.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, bill, on_each_database_tiered, order,
    with_placeholders,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Tx, inbox_handler};

#[derive(Clone, Default)]
struct Entered(Arc<AtomicU32>);

impl Entered {
    fn count(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}

#[derive(serde::Deserialize)]
struct Note {
    note: String,
}

/// Returns a failure text that exceeds the stored length, and contains a NUL and four-byte characters.
fn long_text() -> String {
    format!("a\0b{}", "😀".repeat(20_000))
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", max_attempts = 2)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(entered): State<Entered>,
    ) -> Result<(), HandlerError> {
        entered.0.fetch_add(1, Ordering::SeqCst);
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced.v2")]
    async fn charge_v2(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", max_attempts = 2)]
    async fn fail(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(entered): State<Entered>,
    ) -> Result<(), HandlerError> {
        entered.0.fetch_add(1, Ordering::SeqCst);
        bill!(Db, order, id, tx);
        Err(long_text().into())
    }

    /// Stores the raw payload.
    #[inbox_handler(consumer = "archive")]
    async fn store_bytes(
        message: Note,
        tx: &mut Tx<Db>,
        id: MessageId,
        whole: Envelope,
    ) -> Result<(), HandlerError> {
        sqlx::query::<Db>(with_placeholders::<Db>(
            "INSERT INTO bodies (id, body, note) VALUES ($1, $2, $3)",
        ))
        .bind(id.as_str())
        .bind(&*whole.payload)
        .bind(message.note.into_bytes())
        .execute(&mut *tx)
        .await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unknown_type_is_kept_with_its_name_and_the_next_message_is_processed() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let inbox = sandbox
            .inbox()
            .state(entered.clone())
            .fast_retries()
            .serve(charge::handler());
        let running = inbox.start().await;
        sandbox.publish(order("m-1").message_type("OrderPlaced.v2"));
        sandbox.publish(order("m-2"));
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["unknown_type"]);
        assert!(sandbox.dead_letter_texts().await[0].contains("OrderPlaced.v2"));
        assert_eq!(
            sandbox
                .texts("SELECT message_id FROM inbox_dead_letters")
                .await,
            ["m-1"]
        );
        assert_eq!(sandbox.claims("m-1").await, 0);
        sandbox.assert_stored_once("m-2").await;

        // The dead letter has no consumer, so a handler that is registered later can process the message.
        let inbox = sandbox
            .inbox()
            .state(entered.clone())
            .fast_retries()
            .serve(charge::handler())
            .serve(charge_v2::handler());
        let running = inbox.start().await;
        sandbox
            .deliver(order("m-1").message_type("OrderPlaced.v2"))
            .await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_early_exit_settles_its_delivery_permanently() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let bad = [
            Envelope::new(vec![0xff, 0xfe, b'{'])
                .id("no-json")
                .message_type("OrderPlaced"),
            Envelope::new(r#"{"account":"acc-1"}"#)
                .id("no-field")
                .message_type("OrderPlaced"),
            Envelope::new(r#"{"account":"acc-1","amount":100}"#).id("no-type"),
        ];
        for envelope in bad {
            sandbox.publish(envelope);
        }
        sandbox.publish(order("m-2"));
        for _ in 0..2 {
            let inbox = sandbox
                .inbox()
                .state(entered.clone())
                .fast_retries()
                .serve(charge::handler());
            let running = inbox.start().await;
            sandbox.until_acked().await;
            running.stop().await;
            let settled = sandbox.broker.settled();
            assert_eq!(settled.len(), 4, "{settled:?}");
            assert!(
                settled.iter().all(|s| s.disposition == Disposition::Ack),
                "{settled:?}"
            );
        }
        let mut reasons = sandbox.dead_letters().await;
        reasons.sort();
        assert_eq!(reasons, ["undecodable", "undecodable", "unknown_type"]);
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(
            sandbox.claims_total().await,
            1,
            "a dead letter has no claim"
        );
        assert_eq!(entered.count(), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_redelivery_of_a_dead_message_adds_no_entry_and_does_not_run_the_handler() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let inbox = sandbox
            .inbox()
            .state(entered.clone())
            .fast_retries()
            .serve(fail::handler());
        let running = inbox.start().await;
        sandbox.deliver(order("m-1")).await;
        for _ in 0..2 {
            sandbox.broker.publish_redelivered("orders", order("m-1"));
            sandbox.until_acked().await;
        }
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert_eq!(
            entered.count(),
            2,
            "max_attempts runs, and none for the redeliveries"
        );
        assert_eq!(sandbox.claims_total().await, 0);
        assert_eq!(sandbox.ledger_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn another_copy_of_a_closed_dead_letter_reopens_it() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let inbox = sandbox
            .inbox()
            .state(entered.clone())
            .fast_retries()
            .serve(fail::handler());
        let running = inbox.start().await;
        sandbox.deliver(order("m-1")).await;
        // Simulates a replay, which also deletes the counted failures.
        let sql = "UPDATE inbox_dead_letters SET status = 'replayed', \
            replayed_at = first_failed_at, attempts = 1, failure = 'old';
             DELETE FROM inbox_attempts";
        sandbox.run(sql).await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(entered.count(), 4, "a closed entry holds nothing back");
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        let open = "SELECT count(*) FROM inbox_dead_letters \
            WHERE status = 'open' AND attempts = 2 AND failure <> 'old'";
        assert_eq!(sandbox.number(open).await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_different_payload_with_the_same_id_gets_its_own_entry() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .state(Entered::default())
            .fast_retries()
            .serve(charge::handler());
        let running = inbox.start().await;
        for body in ["one", "two", "one"] {
            sandbox.publish(Envelope::new(body).id("m-1").message_type("Other"));
        }
        sandbox.until_acked().await;
        running.stop().await;
        let mut kept = Db::bytes(&sandbox.pool, "SELECT payload FROM inbox_dead_letters").await;
        kept.sort();
        assert_eq!(kept, [b"one", b"two"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_different_redelivery_with_the_id_of_an_open_dead_letter_is_stored_separately_and_not_run()
     {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let inbox = sandbox
            .inbox()
            .state(entered.clone())
            .fast_retries()
            .serve(charge::handler());
        let running = inbox.start().await;
        sandbox
            .deliver(
                Envelope::new("no order")
                    .id("m-1")
                    .message_type("OrderPlaced"),
            )
            .await;
        for _ in 0..2 {
            sandbox.broker.publish_redelivered("orders", order("m-1"));
            sandbox.until_acked().await;
        }
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["undecodable", "blocked"]);
        let kept = Db::bytes(
            &sandbox.pool,
            "SELECT payload FROM inbox_dead_letters ORDER BY id",
        )
        .await;
        assert_eq!(kept, [&b"no order"[..], &order("m-1").payload[..]]);
        assert_eq!(entered.count(), 0);
        assert_eq!(sandbox.claims("m-1").await, 0);
        assert_eq!(sandbox.broker.settled().len(), 3);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_duplicate_check_takes_precedence_over_the_attempt_limit() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let inbox = sandbox
            .inbox()
            .state(entered.clone())
            .fast_retries()
            .serve(charge::handler());
        let running = inbox.start().await;
        sandbox.deliver(order("m-1")).await;
        // Simulates another process that recorded many failures after this one succeeded.
        let sql = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) VALUES ('m-1', 'billing', 99, 'x')";
        sandbox.run(sql).await;
        sandbox.broker.publish_redelivered("orders", order("m-1"));
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        assert!(sandbox.dead_letters().await.is_empty());
        assert_eq!(entered.count(), 1);
        assert_eq!(sandbox.broker.settled().len(), 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn after_a_crash_between_last_failure_and_dead_letter_the_handler_does_not_run_again() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let inbox = sandbox
            .inbox()
            .state(entered.clone())
            .fast_retries()
            .serve(charge::handler());
        let running = inbox.start().await;
        let sql = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) VALUES ('m-1', 'billing', 2, 'x')";
        sandbox.run(sql).await;
        sandbox.broker.publish_redelivered("orders", order("m-1"));
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(entered.count(), 0);
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert_eq!(
            sandbox
                .number("SELECT attempts FROM inbox_dead_letters")
                .await,
            2
        );
        assert_eq!(sandbox.claims("m-1").await, 0, "a dead letter has no claim");
        assert_eq!(sandbox.broker.settled().len(), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn payload_headers_and_id_are_kept_exactly() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .state(Entered::default())
            .fast_retries()
            .serve(charge::handler());
        let running = inbox.start().await;
        let bytes = vec![0xff, 0xfe, 0x00, b'a', 0x00, 0x00, b'\'', b'\\', 0x80];
        let envelope = Envelope::new(bytes.clone())
            .id("m-1")
            .message_type("OrderPlaced")
            .content_type("application/octet-stream")
            .correlation_id("c-\u{e9}")
            .key("k")
            .header("zero", b"a\0b".to_vec())
            .header("raw", vec![0xff, 0x00])
            .header("twice", "1")
            .header("twice", "2")
            .header("grüße\0", "😀");
        sandbox.publish(envelope);
        // An empty payload is preserved too.
        sandbox
            .deliver(Envelope::new("").id("m-2").message_type("OrderPlaced"))
            .await;
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["undecodable"; 2]);
        let payload = |id: &'static str| {
            let pool = sandbox.pool.clone();
            async move {
                let sql =
                    format!("SELECT payload FROM inbox_dead_letters WHERE message_id = '{id}'");
                Db::bytes(&pool, &sql).await
            }
        };
        assert_eq!(payload("m-1").await, [bytes]);
        assert_eq!(payload("m-2").await, [b""]);
        let document = sandbox
            .texts("SELECT headers FROM inbox_dead_letters WHERE message_id = 'm-1'")
            .await
            .remove(0);
        let document: serde_json::Value = serde_json::from_str(&document).unwrap();
        assert_eq!(
            document,
            serde_json::json!({
                "id": "m-1",
                "type": "OrderPlaced",
                "content_type": "application/octet-stream",
                "correlation_id": "c-\u{e9}",
                "published_at": null,
                "key": "k",
                "published_at": null,
                "headers": [
                    ["zero", "a\0b"], ["raw", {"bytes": [255, 0]}], ["twice", "1"], ["twice", "2"],
                    ["grüße\0", "😀"]
                ],
            })
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_long_failure_text_is_cut_on_a_character_and_marked() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .state(Entered::default())
            .fast_retries()
            .serve(fail::handler());
        let running = inbox.start().await;
        let envelope = order("m-1");
        let body = envelope.payload.clone();
        sandbox.deliver(envelope).await;
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        let text = sandbox.dead_letter_texts().await.remove(0);
        let (kept, mark) = text.split_once("... [truncated, ").expect("a mark");
        assert!(
            kept.starts_with("a\\0b😀") && kept.ends_with('😀'),
            "{text}"
        );
        assert!(
            kept.len() > 3_900 && mark.ends_with(" bytes total]"),
            "{mark}"
        );
        assert_eq!(
            sandbox
                .texts("SELECT message_id FROM inbox_dead_letters")
                .await,
            ["m-1"]
        );
        assert_eq!(
            Db::bytes(&sandbox.pool, "SELECT payload FROM inbox_dead_letters").await,
            [body.to_vec()]
        );
        assert_eq!(
            sandbox.broker.settled().last().unwrap().disposition,
            Disposition::Ack
        );
        assert_eq!(sandbox.ledger_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nul_characters_reach_the_handler_in_the_body_and_are_escaped_in_an_id() {
        let sandbox = Db::fresh(10).await;
        let blob = if <Db as sqlx::Database>::NAME == "PostgreSQL" {
            "BYTEA"
        } else {
            "BLOB"
        };
        sandbox
            .run(&format!(
                "CREATE TABLE bodies (id TEXT, body {blob}, note {blob})"
            ))
            .await;
        let inbox = sandbox
            .inbox()
            .state(Entered::default())
            .fast_retries()
            .serve(store_bytes::handler());
        let running = inbox.start().await;
        let body = r#"{"note":"a\u0000b"}"#;
        sandbox.publish(
            Envelope::new(body)
                .id("m-1")
                .header("x", b"\0".to_vec())
                .message_type("A\0B")
                .correlation_id("\0"),
        );
        sandbox.publish(Envelope::new(body).id("m-\0-2").message_type("A\0B"));
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(
            Db::bytes(&sandbox.pool, "SELECT body FROM bodies").await,
            [body.as_bytes()]
        );
        assert_eq!(
            Db::bytes(&sandbox.pool, "SELECT note FROM bodies").await,
            [b"a\0b"]
        );
        assert_eq!(sandbox.dead_letters().await, ["invalid_id"]);
        assert_eq!(
            sandbox
                .texts("SELECT message_id FROM inbox_dead_letters")
                .await,
            ["m-\\0-2"]
        );
        assert_eq!(sandbox.broker.settled().len(), 2, "nothing is retried");
        assert_eq!(sandbox.claims_total().await, 1);
    }

    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    async fn fail_once(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Err("fails here".into())
    }

    /// A copy can be processed between the rollback and the insert of the dead letter.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_message_that_another_process_processed_is_not_dead_lettered() {
        let sandbox = Db::fresh(10).await;
        sandbox
            .run(&<Db as Copying>::with_the_count_of_a_failure())
            .await;
        let inbox = sandbox
            .inbox()
            .state(Entered::default())
            .fast_retries()
            .serve(fail_once::handler());
        let running = inbox.start().await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.broker.settled().len(), 1);
    }
);

/// Simulates another process handling m-1.
const COPY: &str = "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing'); \
    INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 100, 'm-1'); \
    UPDATE accounts SET balance = balance + 100 WHERE id = 'acc-1';";

/// Provides a trigger that runs `COPY` just as the failure of m-1 is counted.
trait Copying {
    fn with_the_count_of_a_failure() -> String;
}

#[cfg(feature = "servers")]
impl Copying for sqlx::Postgres {
    fn with_the_count_of_a_failure() -> String {
        format!(
            "CREATE FUNCTION copy() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {COPY} RETURN new; END $$; \
             CREATE TRIGGER copy BEFORE INSERT ON inbox_attempts FOR EACH ROW EXECUTE FUNCTION copy()"
        )
    }
}

#[cfg(feature = "servers")]
impl Copying for sqlx::MySql {
    fn with_the_count_of_a_failure() -> String {
        format!("CREATE TRIGGER copy BEFORE INSERT ON inbox_attempts FOR EACH ROW BEGIN {COPY} END")
    }
}

impl Copying for sqlx::Sqlite {
    fn with_the_count_of_a_failure() -> String {
        format!("CREATE TRIGGER copy BEFORE INSERT ON inbox_attempts BEGIN {COPY} END")
    }
}
