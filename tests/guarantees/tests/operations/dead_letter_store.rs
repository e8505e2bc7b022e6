//! Listing, replaying and discarding dead letters, also concurrently. No message is replayed twice or lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::{
    Admin, AdminError, DeadLetterEntry, DeadLetterReason, DeadLetterState, Filter, Operator, Page,
    ReplayOutcome,
};
use inbox_runtime::config::Retention;
use inbox_runtime::schema::Tables;
use inbox_runtime::testing::storage::{
    DeadLetter, ExistingEntry, FailureText, SessionConfig, StoredId, inspect, store_dead_letter,
};
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::Database as _;

/// Stores dead letters as the runtime does.
struct Keeper<'a, Db: TestDatabase> {
    sandbox: &'a Sandbox<Db>,
    session_config: SessionConfig<Db>,
}

impl<'a, Db: TestDatabase> Keeper<'a, Db> {
    async fn new(sandbox: &'a Sandbox<Db>) -> Self {
        Self {
            sandbox,
            session_config: inspect(&sandbox.pool).await.unwrap(),
        }
    }

    /// Stores a dead letter and returns its entry's id.
    async fn keep_as(&self, letter: &DeadLetter<'_>, existing: ExistingEntry) -> i64 {
        let mut conn = self.sandbox.pool.acquire().await.unwrap();
        store_dead_letter(&mut *conn, &self.session_config, letter, existing)
            .await
            .unwrap();
        drop(conn);
        let payload: String = letter
            .content
            .original
            .payload
            .iter()
            .map(|byte| format!("{byte:02X}"))
            .collect();
        let hex = if Db::NAME == "PostgreSQL" {
            "upper(encode(payload, 'hex'))"
        } else {
            "hex(payload)"
        };
        let sql = format!(
            "SELECT id FROM inbox_dead_letters WHERE source = '{}' AND COALESCE(consumer_name, '') = '{}' \
             AND COALESCE(message_id, '') = '{}' AND {hex} = '{payload}'",
            letter.source,
            letter.consumer.unwrap_or_default(),
            letter.id.map_or("", StoredId::encoded),
        );
        self.sandbox.number(&sql).await
    }

    /// Stores a dead letter for the consumer "billing", with two failed attempts.
    async fn keep(&self, reason: DeadLetterReason, envelope: &Envelope) -> i64 {
        let text = FailureText::new("it failed");
        let mut letter = DeadLetter::new("orders", envelope, reason, &text);
        letter.consumer = Some("billing");
        letter.id = envelope.id.as_deref().map(StoredId::from_encoded);
        letter.attempts = 2;
        let failures = format!(
            "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) \
             SELECT '{id}', 'billing', 2, 'it failed' WHERE NOT EXISTS \
             (SELECT 1 FROM inbox_attempts WHERE message_id = '{id}' AND consumer_name = 'billing')",
            id = envelope.id.as_deref().unwrap_or_default()
        );
        self.sandbox.run(&failures).await;
        self.keep_as(&letter, ExistingEntry::Reopen).await
    }
}

/// Returns `consumer|id|source|status` for each queued message, in order.
async fn waiting<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> Vec<String> {
    let sql = "SELECT consumer_name || '|' || COALESCE(message_id, origin || ' ' || origin_id) \
        || '|' || source || '|' || status FROM inbox_messages ORDER BY id";
    sandbox.texts(sql).await
}

async fn process<Db: TestDatabase>(sandbox: &Sandbox<Db>, id: &str) {
    let sql = format!(
        "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('{id}', 'billing')"
    );
    sandbox.run(&sql).await;
}

/// A handler that fails until it is repaired.
#[derive(Clone, Default)]
struct Repairable {
    is_repaired: Arc<AtomicBool>,
    runs: Arc<AtomicU32>,
}

#[track_caller]
fn assert_needs_force(result: Result<ReplayOutcome, AdminError>, explanation: &str) {
    let error = result.unwrap_err();
    assert!(matches!(error, AdminError::NeedsForce { .. }), "{error:?}");
    assert!(error.to_string().contains(explanation), "{error}");
}

/// Makes all claims and dead letters 16 days old, and runs the purge.
async fn purge_after_the_retention<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    admin: &Admin<Db, Operator>,
) {
    let then = Db::in_seconds(-16 * 24 * 3600);
    for (table, time) in [
        ("inbox_processed_messages", "received_at"),
        ("inbox_dead_letters", "first_failed_at"),
    ] {
        sandbox
            .run(&format!("UPDATE {table} SET {time} = {then}"))
            .await;
    }
    admin
        .purge(&Filter::new().all_consumers(), |_| {})
        .await
        .unwrap();
}

fn ids(page: &Page<DeadLetterEntry>) -> Vec<i64> {
    page.entries.iter().map(|entry| entry.id.into()).collect()
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_list_paginates_through_the_matching_entries() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let mut all = Vec::new();
        for number in 0..120 {
            let envelope = order(&format!("m-{number}")).message_type(if number % 3 == 0 {
                "OrderPlaced"
            } else {
                "OrderPaid"
            });
            let text = FailureText::new(format!("failure {number}"));
            let reason = if number % 4 == 0 {
                DeadLetterReason::Rejected
            } else {
                DeadLetterReason::UnknownType
            };
            let source = if number % 5 == 0 { "shop" } else { "orders" };
            let mut letter = DeadLetter::new(source, &envelope, reason, &text);
            letter.id = envelope.id.as_deref().map(StoredId::from_encoded);
            letter.consumer = (number % 2 == 0).then_some("billing");
            letter.recipients = letter.consumer.is_none().then_some("billing");
            all.push(keeper.keep_as(&letter, ExistingEntry::Reopen).await);
        }
        let dead_letters = sandbox.admin().await.dead_letters();
        let newest_first: Vec<i64> = all.iter().rev().copied().collect();
        for (mut query, expected) in [
            (Filter::new().oldest_first(), &all),
            (Filter::new(), &newest_first),
        ] {
            let mut found = Vec::new();
            let mut sizes = Vec::new();
            loop {
                let page = dead_letters.list(&query).await.unwrap();
                found.extend(ids(&page));
                sizes.push(page.entries.len());
                let Some(next) = page.next else { break };
                query = query.after(next);
            }
            assert_eq!(&found, expected, "{query:?}");
            assert_eq!(sizes, [50, 50, 20], "{query:?}");
        }

        let of = async |query: Filter| {
            let page = dead_letters.list(&query.clone().limit(1000)).await.unwrap();
            assert_eq!(page.next, None);
            assert_eq!(
                dead_letters.count(&query).await.unwrap(),
                page.entries.len() as u64
            );
            page.entries
        };
        let every = |step: usize| (0..120).filter(|number| number % step == 0).count();
        let new = Filter::new;
        assert_eq!(of(new().consumer("billing")).await.len(), every(2));
        assert_eq!(of(new().consumer("bill")).await.len(), 0);
        assert_eq!(
            of(new().reason(DeadLetterReason::Rejected)).await.len(),
            every(4)
        );
        assert_eq!(of(new().source("shop")).await.len(), every(5));
        assert_eq!(of(new().message_type("OrderPlaced")).await.len(), every(3));
        let one = of(new()
            .message_ids(["m-60"])
            .consumer("billing")
            .source("shop")
            .message_type("OrderPlaced"))
        .await;
        assert_eq!(one.len(), 1);
        assert_eq!(one[0].failure, "failure 60");
        assert_eq!(one[0].payload_bytes, order("m-60").payload.len() as u64);
        assert!(of(new().message_ids(["m-\0"])).await.is_empty());

        // A page that ends exactly at the last entry has no next page.
        let exactly = new()
            .limit(u32::try_from(every(4)).unwrap())
            .reason(DeadLetterReason::Rejected);
        assert_eq!(dead_letters.list(&exactly).await.unwrap().next, None);
        assert_eq!(
            dead_letters
                .list(&new().limit(0))
                .await
                .unwrap()
                .entries
                .len(),
            1
        );

        // Removing entries from one page does not shift the next.
        let first = dead_letters.list(&new()).await.unwrap();
        assert_eq!(
            dead_letters.replay(newest_first[0]).await.unwrap(),
            ReplayOutcome::Queued
        );
        dead_letters.discard(first.next.unwrap()).await.unwrap();
        let second = dead_letters
            .list(&new().after(first.next.unwrap()))
            .await
            .unwrap();
        assert_eq!(ids(&second), newest_first[50..100]);
        assert_eq!(dead_letters.count(&new()).await.unwrap(), 118);
        let replayed = of(new().state(DeadLetterState::Replayed)).await;
        assert_eq!(
            replayed
                .iter()
                .map(|entry| i64::from(entry.id))
                .collect::<Vec<_>>(),
            newest_first[..1]
        );
        assert_eq!(of(new().state(DeadLetterState::All)).await.len(), 119);
        Db::assert_clean(&sandbox.pool).await;
    }

    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    async fn fail(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Err(format!("a\0b{}", "😀".repeat(20_000)).into())
    }

    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_entry_shows_its_message_byte_for_byte() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox.inbox().serve(fail::handler());
        let running = inbox.start().await;
        let mut published = Envelope::new(r#"{"account":"a\u0000b","amount":1}"#)
            .id("m-1")
            .message_type("OrderPlaced")
            .content_type("application/json")
            .correlation_id("c-\u{e9}")
            .key("k")
            .header("zero", b"a\0b".to_vec())
            .header("raw", vec![0xff, 0x00, 0x80])
            .header("twice", "1")
            .header("twice", "2")
            .header("grüße\0", "😀");
        published.published_at =
            Some(SystemTime::UNIX_EPOCH + Duration::from_micros(1_700_000_000_123_456));
        sandbox.publish(published.clone());
        let undecodable = Envelope::new(vec![0xff, 0xfe, 0x00]).id("m-2");
        sandbox.deliver(undecodable.clone()).await;
        running.stop().await;
        let dead_letters = sandbox.admin().await.dead_letters();
        let page = dead_letters.list(&Filter::new()).await.unwrap();
        assert_eq!(page.entries.len(), 2);
        let number = |id: &str| {
            page.entries
                .iter()
                .find(|e| e.message_id.as_deref() == Some(id))
                .unwrap()
                .id
        };

        // Times come only from the database, so the test can set them.
        let (first, last) = match Db::NAME {
            "PostgreSQL" => ("2024-02-29 12:34:56.789012+00", "1969-12-31 23:59:59.5+00"),
            "MySQL" => ("2024-02-29 12:34:56.789012", "1969-12-31 23:59:59.5"),
            _ => ("2024-02-29T12:34:56.789Z", "1969-12-31T23:59:59.500Z"),
        };
        let sql = format!(
            "UPDATE inbox_dead_letters SET first_failed_at = '{first}', last_failed_at = '{last}' WHERE message_id = 'm-1'"
        );
        sandbox.run(&sql).await;
        let shown = dead_letters.get(number("m-1")).await.unwrap();
        assert_eq!(shown.envelope().unwrap(), published);
        assert_eq!(shown.payload, published.payload);
        let entry = &shown.entry;
        let microseconds = if Db::NAME == "SQLite" {
            789_000
        } else {
            789_012
        };
        assert_eq!(
            entry.first_failed_at,
            SystemTime::UNIX_EPOCH + Duration::from_micros(1_709_210_096_000_000 + microseconds)
        );
        assert_eq!(
            entry.last_failed_at,
            SystemTime::UNIX_EPOCH - Duration::from_millis(500)
        );
        assert_eq!(entry.reason, DeadLetterReason::AttemptsExhausted);
        assert_eq!(entry.consumer.as_deref(), Some("billing"));
        assert_eq!(entry.source, "orders");
        assert_eq!(entry.message_type.as_deref(), Some("OrderPlaced"));
        assert!(
            entry.handler.as_deref().unwrap().ends_with("fail"),
            "{entry:?}"
        );
        assert!(
            entry.failure.starts_with("a\\0b😀") && entry.failure.ends_with(" bytes total]"),
            "{}",
            entry.failure
        );
        assert_eq!((entry.attempts, entry.replays), (1, 0));
        assert_eq!((entry.replayed_at, &entry.replayed_by), (None, &None));
        assert!(entry.is_open());
        let listed = dead_letters
            .list(&Filter::new().message_ids(["m-1"]))
            .await
            .unwrap();
        assert_eq!(&listed.entries, std::slice::from_ref(entry));

        let shown = dead_letters.get(number("m-2")).await.unwrap();
        assert_eq!(shown.envelope().unwrap(), undecodable);

        // The payload is readable even if the stored headers are corrupt.
        let damage =
            "UPDATE inbox_dead_letters SET headers = '{\"headers\":5}' WHERE message_id = 'm-1'";
        sandbox.run(damage).await;
        let shown = dead_letters.get(number("m-1")).await.unwrap();
        assert_eq!(shown.payload, published.payload);
        assert!(shown.envelope().is_err());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replay_queues_the_message_once_and_notes_who_did_it() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let envelope = Envelope::new(vec![0xff, 0x00])
            .id("m-1")
            .header("raw", vec![0xff]);
        let id = keeper
            .keep(DeadLetterReason::AttemptsExhausted, &envelope)
            .await;
        let other = keeper
            .keep(DeadLetterReason::AttemptsExhausted, &order("m-2"))
            .await;
        let dead_letters = sandbox.admin().await.dead_letters();
        assert_eq!(
            dead_letters.replay(id).await.unwrap(),
            ReplayOutcome::Queued
        );
        let grace = sandbox.admin().await.as_operator("grace");
        assert_eq!(
            grace.dead_letters().replay(id).await.unwrap(),
            ReplayOutcome::AlreadyQueued
        );

        assert_eq!(waiting(&sandbox).await, ["billing|m-1|orders|pending"]);
        let kept = sandbox
            .texts("SELECT headers FROM inbox_messages")
            .await
            .remove(0);
        let payload = Db::bytes(&sandbox.pool, "SELECT payload FROM inbox_messages")
            .await
            .remove(0);
        assert_eq!(Envelope::from_document(&kept, payload).unwrap(), envelope);
        let due = match Db::NAME {
            "PostgreSQL" => "now()",
            "MySQL" => "UTC_TIMESTAMP(6)",
            _ => "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')",
        };
        let sql = format!(
            "SELECT count(*) FROM inbox_messages WHERE next_attempt_at <= {due} AND claim_token IS NULL"
        );
        assert_eq!(sandbox.number(&sql).await, 1, "it is due");
        assert_eq!(
            sandbox.attempts("m-1").await,
            0,
            "it has all its attempts again"
        );
        assert_eq!(
            sandbox.attempts("m-2").await,
            2,
            "the others' failures stay counted"
        );
        assert_eq!(
            sandbox.claims("m-1").await,
            0,
            "a message that waits has no claim"
        );

        let entry = dead_letters.get(id).await.unwrap().entry;
        assert!(!entry.is_open());
        assert!(entry.replayed_at.unwrap() >= entry.last_failed_at);
        assert_eq!(
            (entry.replayed_by.as_deref(), entry.replays),
            (Some("ada"), 1)
        );
        assert!(dead_letters.get(other).await.unwrap().entry.is_open());
        Db::assert_clean(&sandbox.pool).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_one_of_several_concurrent_replays_queues_the_message() {
        let sandbox = Db::fresh(10).await;
        let keeper = Keeper::new(&sandbox).await;
        for round in 0..5 {
            let id = keeper
                .keep(DeadLetterReason::Rejected, &order(&format!("m-{round}")))
                .await;
            let admin = sandbox.admin().await;
            let replays = (0..8).map(|number| {
                let dead_letters = admin
                    .as_operator(&format!("operator {number}"))
                    .dead_letters();
                tokio::spawn(async move { dead_letters.replay(id).await })
            });
            let mut answers: Vec<ReplayOutcome> = join_all(replays)
                .await
                .into_iter()
                .map(|answer| answer.unwrap().unwrap())
                .collect();
            answers.sort_by_key(|answer| *answer != ReplayOutcome::Queued);
            assert_eq!(answers[0], ReplayOutcome::Queued);
            assert_eq!(answers[1..], [ReplayOutcome::AlreadyQueued; 7]);
            assert_eq!(admin.dead_letters().get(id).await.unwrap().entry.replays, 1);
        }
        assert_eq!(waiting(&sandbox).await.len(), 5);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_replay_of_a_processed_message_is_a_duplicate_and_changes_nothing() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let id = keeper.keep(DeadLetterReason::Rejected, &order("m-1")).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        process(&sandbox, "m-1").await;
        let before = dead_letters.get(id).await.unwrap();
        assert_eq!(
            dead_letters.replay(id).await.unwrap(),
            ReplayOutcome::Duplicate
        );
        assert_eq!(dead_letters.get(id).await.unwrap(), before);
        assert!(waiting(&sandbox).await.is_empty());
        assert_eq!(sandbox.claims("m-1").await, 1);
        assert_eq!(sandbox.attempts("m-1").await, 2);
        Db::assert_clean(&sandbox.pool).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replay_waits_for_an_in_flight_copy_and_returns_its_outcome() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let begin = if Db::NAME == "SQLite" {
            "BEGIN IMMEDIATE"
        } else {
            "BEGIN"
        };
        let elsewhere = sandbox.another_pool(1).await;
        for (id, end, expected) in [
            ("m-1", "COMMIT", ReplayOutcome::Duplicate),
            ("m-2", "ROLLBACK", ReplayOutcome::Queued),
        ] {
            let entry = keeper.keep(DeadLetterReason::Rejected, &order(id)).await;
            let dead_letters = sandbox.admin().await.dead_letters();
            let claim = format!(
                "{begin}; INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('{id}', 'billing')"
            );
            Db::run(&elsewhere, &claim).await;
            let replay = tokio::spawn(async move { dead_letters.replay(entry).await });
            Db::until_one_waits(&sandbox.pool).await;
            assert!(
                !replay.is_finished(),
                "it did not wait for the claim of {id}"
            );
            Db::run(&elsewhere, end).await;
            assert_eq!(replay.await.unwrap().unwrap(), expected);
        }
        assert_eq!(waiting(&sandbox).await, ["billing|m-2|orders|pending"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replay_requeues_a_dead_stored_message_and_leaves_an_in_flight_one() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        for (id, status) in [("m-1", "dead"), ("m-2", "processing"), ("m-3", "pending")] {
            let sql = format!(
                "INSERT INTO inbox_messages (consumer_name, message_id, source, status, headers, payload, claimed_by, claim_token) \
                 VALUES ('billing', '{id}', 'elsewhere', '{status}', '{{}}', '', 'w', 't')"
            );
            sandbox.run(&sql).await;
        }
        let dead_letters = sandbox.admin().await.dead_letters();
        let mut answers = Vec::new();
        for id in ["m-1", "m-2", "m-3"] {
            // A waiting row with another payload would be another message.
            let message = if id == "m-1" {
                order(id)
            } else {
                order(id).with_body("")
            };
            let entry = keeper.keep(DeadLetterReason::Rejected, &message).await;
            answers.push(dead_letters.replay(entry).await.unwrap());
            let is_open = dead_letters.get(entry).await.unwrap().entry.is_open();
            assert_eq!(is_open, id != "m-1", "{id}");
            assert_eq!(
                sandbox.attempts(id).await,
                if is_open { 2 } else { 0 },
                "{id}"
            );
        }
        assert_eq!(
            answers,
            [
                ReplayOutcome::Queued,
                ReplayOutcome::AlreadyQueued,
                ReplayOutcome::AlreadyQueued
            ]
        );
        assert_eq!(
            waiting(&sandbox).await,
            [
                "billing|m-1|orders|pending",
                "billing|m-2|elsewhere|processing",
                "billing|m-3|elsewhere|pending"
            ]
        );
        let payloads = Db::bytes(
            &sandbox.pool,
            "SELECT payload FROM inbox_messages ORDER BY id",
        )
        .await;
        assert_eq!(payloads, [&order("m-1").payload[..], b"", b""]);
        let claimed =
            "SELECT count(*) FROM inbox_messages WHERE claim_token = 't' AND claimed_by = 'w'";
        assert_eq!(sandbox.number(claimed).await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_fails_again_after_its_replay_is_open_again() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let id = keeper.keep(DeadLetterReason::Rejected, &order("m-1")).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        for replays in 1..3 {
            assert_eq!(
                dead_letters.replay(id).await.unwrap(),
                ReplayOutcome::Queued
            );
            sandbox.run("DELETE FROM inbox_messages").await;
            assert_eq!(
                keeper
                    .keep(DeadLetterReason::AttemptsExhausted, &order("m-1"))
                    .await,
                id
            );
            let entry = dead_letters.get(id).await.unwrap().entry;
            assert!(entry.is_open());
            assert_eq!(entry.reason, DeadLetterReason::AttemptsExhausted);
            assert_eq!(
                (entry.replays, entry.replayed_by.as_deref()),
                (replays, Some("ada"))
            );
            assert!(entry.last_failed_at >= entry.first_failed_at);
        }
        assert_eq!(
            dead_letters
                .count(&Filter::new().state(DeadLetterState::All))
                .await
                .unwrap(),
            1
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replayed_message_that_is_blocked_is_open_again_and_an_open_one_stays_as_it_is() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let id = keeper.keep(DeadLetterReason::Rejected, &order("m-1")).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        let (envelope, text) = (order("m-1"), FailureText::new("held back"));
        let mut held = DeadLetter::new("orders", &envelope, DeadLetterReason::Blocked, &text);
        held.consumer = Some("billing");
        held.id = Some(StoredId::from_encoded("m-1"));
        let before = dead_letters.get(id).await.unwrap();
        keeper.keep_as(&held, ExistingEntry::Leave).await;
        assert_eq!(dead_letters.get(id).await.unwrap(), before);
        assert_eq!(
            dead_letters.replay(id).await.unwrap(),
            ReplayOutcome::Queued
        );
        keeper.keep_as(&held, ExistingEntry::Leave).await;
        let entry = dead_letters.get(id).await.unwrap().entry;
        assert!(entry.is_open(), "its only copy would be closed");
        assert_eq!(
            (entry.reason.as_str(), entry.failure.as_str()),
            ("blocked", "held back")
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_letter_whose_claim_remains_requires_a_forced_replay() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        for (message, reason) in [
            ("m-1", DeadLetterReason::HandlerCommitted),
            ("m-2", DeadLetterReason::Collision),
        ] {
            let id = keeper.keep(reason, &order(message)).await;
            process(&sandbox, message).await;
            // The claim is that of an equal copy, so a normal replay of the collision is a duplicate.
            if reason != DeadLetterReason::Collision {
                let error = dead_letters.replay(id).await.unwrap_err();
                assert!(matches!(error, AdminError::NeedsForce { .. }), "{error:?}");
                for word in [&id.to_string(), reason.as_str(), "--force"] {
                    assert!(error.to_string().contains(word), "{error}");
                }
            }
            assert!(dead_letters.get(id).await.unwrap().entry.is_open());
            assert_eq!(sandbox.claims(message).await, 1);

            assert_eq!(
                dead_letters.force_replay(id).await.unwrap(),
                ReplayOutcome::Queued
            );
            assert_eq!(
                sandbox.claims(message).await,
                1,
                "only the purge deletes a claim"
            );
            assert!(!dead_letters.get(id).await.unwrap().entry.is_open());
            assert_eq!(
                dead_letters.force_replay(id).await.unwrap(),
                ReplayOutcome::AlreadyQueued
            );
            if reason != DeadLetterReason::Collision {
                let again = dead_letters.replay(id).await.unwrap();
                assert_eq!(again, ReplayOutcome::Duplicate);
            }
        }
        // A rejected replay does not withdraw the claim.
        let id = keeper.keep(DeadLetterReason::Rejected, &order("m-3")).await;
        process(&sandbox, "m-3").await;
        let sql = "INSERT INTO inbox_messages (consumer_name, message_id, source, headers, payload) \
                   VALUES ('billing', 'm-3', 'orders', '{}', '')";
        sandbox.run(sql).await;
        let refused = dead_letters.force_replay(id).await;
        assert!(
            matches!(refused, Err(AdminError::IdTaken { .. })),
            "{refused:?}"
        );
        assert_eq!(sandbox.claims("m-3").await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_letter_without_a_consumer_is_replayed_to_each_consumer_of_its_source() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        let text = FailureText::new("no handler");
        let mut expected = Vec::new();
        // The same id in two sources, and none at all.
        for (source, envelope) in [
            ("a", order("m-1")),
            ("b", order("m-1")),
            ("a", Envelope::new("no id")),
        ] {
            let mut letter =
                DeadLetter::new(source, &envelope, DeadLetterReason::UnknownType, &text);
            letter.id = envelope.id.as_deref().map(StoredId::from_encoded);
            letter.recipients = Some("audit billing");
            let id = keeper.keep_as(&letter, ExistingEntry::Reopen).await;
            assert_eq!(
                dead_letters.replay(id).await.unwrap(),
                ReplayOutcome::Queued
            );
            assert_eq!(
                dead_letters.replay(id).await.unwrap(),
                ReplayOutcome::AlreadyQueued
            );
            expected.extend(
                ["audit", "billing"].map(|name| format!("{name}|replayed {id}|{source}|pending")),
            );
        }
        assert_eq!(waiting(&sandbox).await, expected);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_chooses_between_two_open_entries_with_the_same_id() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        let first = keeper
            .keep(
                DeadLetterReason::Rejected,
                &Envelope::new("first").id("m-1"),
            )
            .await;
        let second = keeper
            .keep(
                DeadLetterReason::Blocked,
                &Envelope::new("second").id("m-1"),
            )
            .await;
        // A normal replay of the blocked one is refused, because its id is taken.
        for (refused, other) in [
            (dead_letters.replay(first).await, second),
            (dead_letters.force_replay(first).await, second),
            (dead_letters.force_replay(second).await, first),
        ] {
            let error = refused.unwrap_err();
            assert!(matches!(error, AdminError::Conflict { .. }), "{error:?}");
            assert!(error.to_string().contains(&other.to_string()), "{error}");
        }
        assert_eq!(
            sandbox.attempts("m-1").await,
            2,
            "a rejected replay keeps the attempt count"
        );
        dead_letters.discard(first).await.unwrap();
        assert_eq!(
            sandbox.attempts("m-1").await,
            2,
            "the attempts still apply to the other dead letter"
        );
        assert_eq!(
            dead_letters.force_replay(second).await.unwrap(),
            ReplayOutcome::Queued
        );
        assert_eq!(
            Db::bytes(&sandbox.pool, "SELECT payload FROM inbox_messages").await,
            [b"second"]
        );

        // A collision entry does not block the replay.
        let third = keeper
            .keep(
                DeadLetterReason::Rejected,
                &Envelope::new("third").id("m-2"),
            )
            .await;
        keeper
            .keep(
                DeadLetterReason::Collision,
                &Envelope::new("fourth").id("m-2"),
            )
            .await;
        assert_eq!(
            dead_letters.replay(third).await.unwrap(),
            ReplayOutcome::Queued
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn discarding_replayed_dead_letters_keeps_one_that_is_reopened_meanwhile() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        for id in ["m-1", "m-2"] {
            let id = keeper.keep(DeadLetterReason::Rejected, &order(id)).await;
            dead_letters.replay(id).await.unwrap();
        }
        // A dead letter cannot be discarded until its replay has finished.
        sandbox.run("DELETE FROM inbox_messages").await;
        // Runs after the first discard, when both have been selected.
        let fail_again = |progress: inbox_runtime::admin::Progress| {
            if progress.done == 1 {
                let message = order("m-2");
                let reopening = keeper.keep(DeadLetterReason::Rejected, &message);
                tokio::task::block_in_place(|| {
                    tokio::runtime::Handle::current().block_on(reopening)
                });
            }
        };
        let replayed = Filter::new()
            .all_consumers()
            .state(DeadLetterState::Replayed);
        let report = dead_letters
            .discard_all(&replayed, fail_again)
            .await
            .unwrap();
        assert!(
            report.changed == 1 && matches!(report.errors[..], [(_, AdminError::Changed { .. })]),
            "{report:?}"
        );
        assert_eq!(
            sandbox
                .texts("SELECT message_id FROM inbox_dead_letters WHERE discarded_at IS NULL")
                .await,
            ["m-2"]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discarded_message_is_deleted_and_treated_as_new_once_forgotten() {
        let sandbox = Db::fresh(10).await;
        let keeper = Keeper::new(&sandbox).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        let id = keeper.keep(DeadLetterReason::Rejected, &order("m-1")).await;
        let other = keeper.keep(DeadLetterReason::Rejected, &order("m-2")).await;
        dead_letters.discard(id).await.unwrap();
        for error in [
            dead_letters.discard(id).await.map(drop).unwrap_err(),
            dead_letters.get(id).await.map(drop).unwrap_err(),
            dead_letters.replay(id).await.map(drop).unwrap_err(),
        ] {
            assert!(
                matches!(error, AdminError::DeadLetterNotFound { id: unknown } if unknown == id),
                "{error:?}"
            );
            assert!(error.to_string().contains(&id.to_string()), "{error}");
        }
        assert_eq!(sandbox.attempts("m-1").await, 0);
        assert_eq!(sandbox.attempts("m-2").await, 2);
        dead_letters.get(other).await.unwrap();
        dead_letters.forget(id).await.unwrap();

        let inbox = sandbox.inbox().serve(charge::handler());
        let running = inbox.start().await;
        sandbox.broker.publish_redelivered("orders", order("m-1"));
        sandbox.broker.publish_redelivered("orders", order("m-2"));
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(
            sandbox.ledger_rows("m-2").await,
            0,
            "its dead letter is open"
        );

        // A discard would not stop a replay, so it changes nothing, including the replay's count of failures.
        assert_eq!(
            dead_letters.replay(other).await.unwrap(),
            ReplayOutcome::Queued
        );
        let sql = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) \
                   VALUES ('m-2', 'billing', 1, 'x')";
        sandbox.run(sql).await;
        let refused = dead_letters.discard(other).await;
        assert!(
            matches!(refused, Err(AdminError::ReplayQueued { .. })),
            "{refused:?}"
        );
        assert_eq!(sandbox.attempts("m-2").await, 1);
        assert_eq!(waiting(&sandbox).await, ["billing|m-2|orders|pending"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_bulk_replay_paginates_and_reports_rejected_entries() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let dead_letters = sandbox.admin().await.dead_letters();
        let mut all = Vec::new();
        for number in 0..53 {
            let reason = if number == 9 {
                DeadLetterReason::HandlerCommitted
            } else {
                DeadLetterReason::Rejected
            };
            all.push(keeper.keep(reason, &order(&format!("m-{number}"))).await);
        }
        process(&sandbox, "m-4").await;
        assert_eq!(
            dead_letters.replay(all[0]).await.unwrap(),
            ReplayOutcome::Queued
        );
        let bystander = Envelope::new("x").id("m-x");
        let text = FailureText::new("");
        let mut letter = DeadLetter::new("other", &bystander, DeadLetterReason::Rejected, &text);
        letter.consumer = Some("billing");
        letter.id = Some(StoredId::from_encoded("m-x"));
        keeper.keep_as(&letter, ExistingEntry::Reopen).await;

        let (query, mut seen) = (Filter::new().all_consumers().source("orders"), Vec::new());
        let report = dead_letters
            .replay_all(&query, |progress| seen.push(progress.to_string()))
            .await
            .unwrap();
        assert_eq!((report.changed, report.skipped), (50, 1));
        assert_eq!((seen.len(), &*seen[51]), (52, "52 of 52"));
        assert!(
            matches!(report.errors[..], [(id, AdminError::NeedsForce { .. })] if id == all[9].into()),
            "{report:?}"
        );
        let queued = waiting(&sandbox).await;
        assert_eq!(queued.len(), 51);
        assert_eq!(
            queued[1], "billing|m-1|orders|pending",
            "the earliest comes first"
        );
        let left = dead_letters
            .list(&Filter::new().source("orders"))
            .await
            .unwrap();
        assert_eq!(ids(&left), [all[9], all[4]], "what was not queued is open");

        // Nothing is done twice.
        let again = dead_letters
            .replay_all(&query.state(DeadLetterState::All), |_| {})
            .await
            .unwrap();
        assert_eq!(
            (again.changed, again.skipped, again.errors.len()),
            (0, 52, 1)
        );
        let none = Filter::new().all_consumers().source("nowhere");
        assert_eq!(
            dead_letters
                .replay_all(&none, |_| unreachable!())
                .await
                .unwrap()
                .changed,
            0
        );
        Db::assert_clean(&sandbox.pool).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_bulk_action_shares_transactions_and_still_checks_each_dead_letter() {
        let sandbox = Db::fresh(8).await;
        let keeper = Keeper::new(&sandbox).await;
        let mut all = Vec::new();
        for number in 0..160 {
            all.push(
                keeper
                    .keep(DeadLetterReason::Rejected, &order(&format!("m-{number}")))
                    .await,
            );
        }
        // Each of these is in the middle of a group: a duplicate, a conflict, and a stored copy that was processed.
        process(&sandbox, "m-20").await;
        let copy = Envelope::new("other").id("m-50");
        let other = keeper.keep(DeadLetterReason::Rejected, &copy).await;
        let done = "INSERT INTO inbox_messages (message_id, consumer_name, source, headers, payload, status)
            VALUES ('m-90', 'billing', 'orders', '{}', '', 'done')";
        sandbox.run(done).await;
        // So is one whose id is blocked by a discarded message, until its replay supersedes that.
        let copy = Envelope::new("other").id("m-140");
        let discarded = keeper.keep(DeadLetterReason::Rejected, &copy).await;
        let admin = sandbox.admin().await;
        admin.dead_letters().discard(discarded).await.unwrap();

        let checkouts = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&checkouts);
        let options = sandbox.pool.options().clone().after_release(move |_, _| {
            counter.fetch_add(1, Ordering::SeqCst);
            Box::pin(async { Ok(true) })
        });
        let pool = options.connect_lazy_with(Clone::clone(&*sandbox.pool.connect_options()));
        let letters = Admin::open(pool, &Tables::default())
            .await
            .unwrap()
            .as_operator("ada")
            .dead_letters();
        let billing = Filter::new().consumer("billing");

        let interrupt = tokio::sync::Notify::new();
        tokio::select! {
            biased;
            () = interrupt.notified() => {}
            _ = letters.replay_all(&billing, |it| if it.done == 10 { interrupt.notify_one() }) => unreachable!(),
        }
        let queued = sandbox
            .count("inbox_messages WHERE status = 'pending'")
            .await as u64;
        assert!((10..20).contains(&queued), "{queued}");

        checkouts.store(0, Ordering::SeqCst);
        let report = letters.replay_all(&billing, |_| {}).await.unwrap();
        assert!(
            checkouts.load(Ordering::SeqCst) < 10,
            "{checkouts:?} connections were used"
        );
        assert_eq!((queued + report.changed, report.skipped), (157, 1));
        let failed = Vec::from_iter(report.errors.iter().map(|(id, _)| i64::from(*id)));
        // Conflicts are tried again at the end.
        assert_eq!(failed, [all[90], other, all[50]], "{report:?}");
        let copies = "(SELECT queued.id, letter.id AS letter FROM inbox_messages AS queued
            JOIN inbox_dead_letters AS letter ON letter.message_id = queued.message_id
                AND letter.payload = queued.payload
                AND letter.headers = queued.headers AND letter.source = queued.source)";
        assert_eq!(sandbox.count(&format!("{copies} AS copies")).await, 157);
        let overtaken =
            format!("{copies} AS a JOIN {copies} AS b ON a.id < b.id AND a.letter > b.letter");
        assert_eq!(sandbox.count(&overtaken).await, 0);
        assert_eq!(
            sandbox.claims_total().await,
            1,
            "a claim of the replay was committed"
        );

        let running = sandbox.inbox().serve(charge::handler()).start().await;
        sandbox.until_count(1, "inbox_messages").await;
        running.stop().await;
        assert_eq!(
            sandbox
                .count("(SELECT DISTINCT msg_id FROM ledger) AS ids")
                .await,
            157
        );
        assert_eq!(sandbox.ledger_total().await, 157);

        let report = letters
            .discard_all(&billing.state(DeadLetterState::All), |_| {})
            .await
            .unwrap();
        assert_eq!(report.to_string(), "161 changed, 0 skipped, 0 failed");
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        assert_eq!(
            (
                sandbox.claims_total().await,
                sandbox.count("inbox_attempts").await
            ),
            (158, 0)
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn missing_and_older_tables_are_rejected_by_name() {
        let sandbox = Db::fresh(5).await;
        let names = Tables::default().processed("claims");
        let error = Admin::open(sandbox.pool.clone(), &names).await.unwrap_err();
        assert!(
            error.to_string().contains("\"claims\" does not exist"),
            "{error}"
        );
        sandbox
            .run("ALTER TABLE inbox_dead_letters DROP COLUMN replays")
            .await;
        let error = Admin::open(sandbox.pool.clone(), &Tables::default())
            .await
            .unwrap_err();
        assert!(
            error
                .to_string()
                .contains("\"inbox_dead_letters\" is older"),
            "{error}"
        );
        assert!(error.to_string().contains("replays"), "{error}");
        let error = Admin::open(sandbox.pool.clone(), &Tables::default().prefix("a'b"))
            .await
            .unwrap_err();
        assert!(
            matches!(error, AdminError::InvalidTableNames(_)),
            "{error:?}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_action_requires_an_operator_name() {
        let sandbox = Db::fresh(5).await;
        let keeper = Keeper::new(&sandbox).await;
        let id = keeper.keep(DeadLetterReason::Rejected, &order("m-1")).await;
        let admin = sandbox.admin().await;
        for by in ["", "  ", "a\0", &"x".repeat(256)] {
            let dead_letters = admin.as_operator(by).dead_letters();
            for error in [
                dead_letters.replay(id).await.map(drop).unwrap_err(),
                dead_letters.force_replay(id).await.map(drop).unwrap_err(),
                dead_letters.discard(id).await.map(drop).unwrap_err(),
                dead_letters
                    .replay_all(&Filter::new().all_consumers(), |_| {})
                    .await
                    .map(drop)
                    .unwrap_err(),
            ] {
                assert!(matches!(error, AdminError::InvalidText { .. }), "{error:?}");
            }
        }
        let longest = "é".repeat(127);
        let dead_letters = admin.as_operator(&longest).dead_letters();
        assert!(dead_letters.get(id).await.unwrap().entry.is_open());
        assert_eq!(
            dead_letters.replay(id).await.unwrap(),
            ReplayOutcome::Queued
        );
        assert_eq!(
            dead_letters
                .get(id)
                .await
                .unwrap()
                .entry
                .replayed_by
                .as_deref(),
            Some(longest.as_str())
        );
    }

    #[inbox_handler(consumer = "billing", max_attempts = 2)]
    async fn charge_when_repaired(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(handler): State<Repairable>,
    ) -> Result<(), HandlerError> {
        handler.runs.fetch_add(1, Ordering::SeqCst);
        bill!(Db, order, id, tx);
        if handler.is_repaired.load(Ordering::SeqCst) {
            Ok(())
        } else {
            Err("broken".into())
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replayed_message_is_processed_once_when_its_handler_is_repaired() {
        let sandbox = Db::fresh(10).await;
        let handler = Repairable::default();
        let inbox = sandbox
            .inbox()
            .fast_polls()
            .fast_retries()
            .serve(charge_when_repaired::handler())
            .state(handler.clone());
        let running = inbox.start().await;
        sandbox.publish(order("m-9"));
        let dead_letters = sandbox.admin().await.dead_letters();
        let open = Filter::new().message_ids(["m-9"]);
        let is_open = || async { dead_letters.count(&open).await.unwrap() == 1 };
        eventually("a dead letter", is_open).await;
        sandbox.until_acked().await;
        let id = dead_letters.list(&open).await.unwrap().entries[0].id;

        // The handler is still broken, so the message uses a full set of attempts and its entry is reopened.
        let before = handler.runs.load(Ordering::SeqCst);
        assert_eq!(
            dead_letters.replay(id).await.unwrap(),
            ReplayOutcome::Queued
        );
        eventually("it failed again", is_open).await;
        sandbox.until_count(0, "inbox_messages").await;
        let runs = handler.runs.load(Ordering::SeqCst) - before;
        assert!(runs >= 2, "{runs} runs are not all attempts");
        let entry = dead_letters.get(id).await.unwrap().entry;
        assert_eq!(
            (entry.attempts, entry.replays, entry.reason.as_str()),
            (2, 1, "attempts_exhausted")
        );
        assert_eq!(sandbox.ledger_rows("m-9").await, 0);

        handler.is_repaired.store(true, Ordering::SeqCst);
        let grace = sandbox.admin().await.as_operator("grace");
        assert_eq!(
            grace.dead_letters().replay(id).await.unwrap(),
            ReplayOutcome::Queued
        );
        eventually("it is processed", || async {
            sandbox.ledger_rows("m-9").await == 1
        })
        .await;
        sandbox.until_count(0, "inbox_messages").await;
        let runs = handler.runs.load(Ordering::SeqCst);
        assert_eq!(
            dead_letters.replay(id).await.unwrap(),
            ReplayOutcome::Duplicate
        );
        let entry = dead_letters.get(id).await.unwrap().entry;
        assert!(!entry.is_open());
        assert_eq!(
            (entry.replays, entry.replayed_by.as_deref()),
            (2, Some("grace"))
        );
        // Another copy is a duplicate.
        sandbox.deliver(order("m-9")).await;
        running.stop().await;
        assert_eq!(handler.runs.load(Ordering::SeqCst), runs);
        sandbox.assert_stored_once("m-9").await;
        assert_eq!(sandbox.attempts("m-9").await, 0);
        assert_eq!(waiting(&sandbox).await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_of_an_unknown_type_is_processed_when_it_is_replayed_to_a_new_handler() {
        let sandbox = Db::fresh(10).await;
        let running = sandbox
            .inbox()
            .fast_polls()
            .fast_retries()
            .serve(charge_first_version::handler())
            .start()
            .await;
        sandbox.publish(order("m-1").message_type("OrderPlaced.v2"));
        sandbox.publish(order("m-2"));
        sandbox.until_acked().await;
        let dead_letters = sandbox.admin().await.dead_letters();
        let page = dead_letters.list(&Filter::new()).await.unwrap();
        assert_eq!(page.entries.len(), 1);
        let entry = &page.entries[0];
        assert_eq!(
            (entry.reason.as_str(), entry.message_type.as_deref()),
            ("unknown_type", Some("OrderPlaced.v2"))
        );
        assert!(
            entry.failure.contains("OrderPlaced.v2"),
            "{}",
            entry.failure
        );
        // There is no handler yet, so the entry is reopened.
        assert_eq!(
            dead_letters.replay(entry.id).await.unwrap(),
            ReplayOutcome::Queued
        );
        sandbox.until_count(0, "inbox_messages").await;
        assert_eq!(
            ids(&dead_letters.list(&Filter::new()).await.unwrap()),
            [i64::from(entry.id)]
        );
        running.stop().await;

        let both = sandbox
            .inbox()
            .fast_polls()
            .fast_retries()
            .serve(charge_first_version::handler())
            .serve(charge_second_version::handler());
        let running = both.start().await;
        assert_eq!(
            dead_letters.replay(entry.id).await.unwrap(),
            ReplayOutcome::Queued
        );
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.assert_stored_once("m-1").await;
        // This dead letter names no claim, so a replay cannot check for one, and a forced replay deletes none.
        assert_needs_force(dead_letters.replay(entry.id).await, "already replayed");
        assert_eq!(
            dead_letters.force_replay(entry.id).await.unwrap(),
            ReplayOutcome::Queued
        );
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.assert_stored_once("m-1").await;
        running.stop().await;
        assert_eq!(dead_letters.count(&Filter::new()).await.unwrap(), 0);
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(sandbox.balance("acc-1").await, 200);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replayed_dead_letter_needs_force_after_its_claim_has_expired() {
        let sandbox = Db::fresh(10).await;
        let id = Keeper::new(&sandbox)
            .await
            .keep(DeadLetterReason::Rejected, &order("m-1"))
            .await;
        let builder = sandbox
            .inbox()
            .fast_polls()
            .fast_retries()
            .serve(charge::handler())
            .retention(Retention::default().purge(None));
        let built = builder.build().await.unwrap();
        let (admin, running) = (built.admin().as_operator("ada"), Running::start(built));
        let dead_letters = admin.dead_letters();
        dead_letters.replay(id).await.unwrap();
        sandbox.until_count(0, "inbox_messages").await;
        purge_after_the_retention(&sandbox, &admin).await;
        assert_eq!(sandbox.claims("m-1").await, 0);

        assert_needs_force(dead_letters.replay(id).await, "already replayed");
        let report = dead_letters
            .replay_all(
                &Filter::new().all_consumers().state(DeadLetterState::All),
                |_| {},
            )
            .await
            .unwrap();
        assert!(
            matches!(report.errors[..], [(_, AdminError::NeedsForce { .. })]),
            "{report:?}"
        );
        sandbox.until_count(0, "inbox_messages").await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);

        assert_eq!(
            dead_letters.force_replay(id).await.unwrap(),
            ReplayOutcome::Queued
        );
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 2);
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

    #[tokio::test(flavor = "multi_thread")]
    async fn an_open_dead_letter_needs_force_if_the_claim_of_its_copy_may_have_expired() {
        let sandbox = Db::fresh(10).await;
        let keeper = Keeper::new(&sandbox).await;
        let (envelope, text) = (
            order("m-1").header("x-order", "o-1"),
            FailureText::new("no handler"),
        );
        let mut letter = DeadLetter::new("orders", &envelope, DeadLetterReason::UnknownType, &text);
        letter.id = Some(StoredId::from_encoded("m-1"));
        letter.recipients = Some("billing");
        let unrouted = keeper.keep_as(&letter, ExistingEntry::Reopen).await;
        let unidentified = keeper.keep(DeadLetterReason::InvalidId, &envelope).await;
        let builder = sandbox
            .inbox()
            .fast_polls()
            .fast_retries()
            .serve(charge_by_header::handler());
        let built = builder
            .retention(Retention::default().purge(None))
            .build()
            .await
            .unwrap();
        let (admin, running) = (built.admin().as_operator("ada"), Running::start(built));
        sandbox.deliver(envelope.clone()).await;
        purge_after_the_retention(&sandbox, &admin).await;
        for id in [unrouted, unidentified] {
            assert_needs_force(
                admin.dead_letters().replay(id).await,
                "older than the retention",
            );
        }
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        assert_eq!(sandbox.ledger_total().await, 1);

        // A stored message can outlive its claim.
        let done = "INSERT INTO inbox_messages (consumer_name, message_id, source, status, headers, payload) \
                    VALUES ('billing', 'm-2', 'orders', 'done', '{}', '')";
        sandbox.run(done).await;
        let late_copy = keeper
            .keep(DeadLetterReason::NoOrderingKey, &order("m-2"))
            .await;
        assert_needs_force(
            admin.dead_letters().replay(late_copy).await,
            "was processed",
        );
        assert_eq!(waiting(&sandbox).await, ["billing|m-2|orders|done"]);
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn charge_first_version(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced.v2")]
    async fn charge_second_version(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replays_and_discards_with_running_inboxes_lose_and_duplicate_nothing() {
        let sandbox = Db::fresh(20).await;
        let keeper = Keeper::new(&sandbox).await;
        let mut all = Vec::new();
        for number in 0..30 {
            all.push(
                keeper
                    .keep(DeadLetterReason::Rejected, &order(&format!("m-{number}")))
                    .await,
            );
        }
        let running = sandbox
            .inbox()
            .fast_polls()
            .fast_retries()
            .serve(charge::handler())
            .start()
            .await;
        let operators = ["ada", "grace", "joan"].map(|by| {
            let (sandbox, all) = (&sandbox, &all);
            async move {
                let dead_letters = sandbox.admin().await.as_operator(by).dead_letters();
                let (mut queued, mut discarded) = (0, 0);
                for (number, id) in all.iter().enumerate() {
                    if number % 3 == 0 {
                        match dead_letters.discard(*id).await {
                            Ok(()) => discarded += 1,
                            Err(error) => assert!(
                                matches!(error, AdminError::DeadLetterNotFound { .. }),
                                "{error:?}"
                            ),
                        }
                    } else if dead_letters.replay(*id).await.unwrap() == ReplayOutcome::Queued {
                        queued += 1;
                    }
                    // The broker also delivers copies.
                    if number % 3 == 1 {
                        sandbox.publish(order(&format!("m-{number}")));
                    }
                }
                (queued, discarded)
            }
        });
        let acts = join_all(operators).await;
        sandbox.until_acked().await;
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        assert_eq!(
            acts.iter().map(|(_, discarded)| discarded).sum::<u32>(),
            10,
            "{acts:?}"
        );
        for number in 0..30 {
            let expected = i64::from(number % 3 != 0);
            assert_eq!(
                sandbox.ledger_rows(&format!("m-{number}")).await,
                expected,
                "m-{number}"
            );
        }
        assert_eq!(sandbox.balance("acc-1").await, 2_000);
        let dead_letters = sandbox.admin().await.dead_letters();
        // If a copy was processed first, the entry stays open and its replay is a duplicate.
        for entry in dead_letters.list(&Filter::new()).await.unwrap().entries {
            assert_eq!(
                dead_letters.replay(entry.id).await.unwrap(),
                ReplayOutcome::Duplicate
            );
        }
        Db::assert_clean(&sandbox.pool).await;
    }
);
