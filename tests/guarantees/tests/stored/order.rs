//! Messages with the same ordering key run in the order in which they were stored, without blocking other keys.

use inbox_guarantees::{
    BuilderExt as _, TestDatabase as _, on_each_database_tiered, on_each_server_tiered,
};
use inbox_runtime::__internal::{BatchLimits, Mode};
use inbox_runtime::admin::{Filter, RerunRequest};
use inbox_runtime::outbox::AfterDeadLetter;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, HandlerError, Place};

use crate::fleet::{
    AUDIT, Fleet, Gate, HOUR, ORDERED, SECOND, STORED, ids, message, several_polls,
};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replayed_message_runs_before_a_newer_head_that_is_pending_or_blocked() {
        let fleet = Fleet::<Db>::new().await;
        fleet.clerk.reject("a-2");
        let running = fleet.inbox(ORDERED).start().await;
        fleet.publish(&["a-1", "a-2", "b-1"]);
        fleet.until_rows(3, "status IN ('done', 'stopped')").await;
        running.stop().await;
        fleet.clerk.repair();
        fleet.store(ORDERED, &["b-2"]).await;

        let admin = fleet.sandbox.admin().await;
        let request = RerunRequest::new("fix", "a bug");
        admin
            .messages()
            .rerun(&Filter::new().all_consumers(), request, |_| {})
            .await
            .unwrap();
        let head = admin
            .messages()
            .blocked(&Filter::new())
            .await
            .unwrap()
            .entries[0]
            .head;
        admin.messages().resume(head).await.unwrap();
        let running = fleet.worker(ORDERED).start().await;
        fleet
            .expect_in_order(&["a-1", "a-1", "a-2", "b-1", "b-1", "b-2"])
            .await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_lettered_head_blocks_its_ordering_key_only_for_its_consumer() {
        let fleet = Fleet::<Db>::new().await;
        fleet
            .clerk
            .fail(|run| match (run.consumer, run.id.as_str()) {
                ("billing", "a-2") => Some(HandlerError::reject("not for us")),
                ("billing", "b-1") => Some("never".into()),
                _ => None,
            });
        let audit = fleet.clerk.handler::<Db>(
            AUDIT
                .mode(Mode::Stored)
                .order_by(const { &Place::payload("/customer") }),
        );
        let running = fleet
            .inbox(ORDERED.max_attempts(2))
            .register(audit)
            .start()
            .await;
        fleet.deliver(&["a-1", "a-2", "a-3", "b-1", "c-1"]).await;
        fleet.until_rows(2, "status = 'stopped'").await;
        fleet.deliver(&["a-2", "a-4", "b-2", "c-2"]).await;
        fleet
            .until_rows(8, "consumer_name = 'audit' AND status = 'done'")
            .await;
        running.stop().await;

        fleet.clerk.repair();
        let restarted = fleet.worker(ORDERED).start().await;
        several_polls().await;
        fleet.expect_in_order(&["a-1", "c-1", "c-2"]).await;
        assert_eq!(fleet.sandbox.dead_letters().await.len(), 2);
        restarted.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_lettered_head_does_not_block_its_ordering_key_if_so_configured() {
        let fleet = Fleet::<Db>::new().await;
        fleet.clerk.reject("a-2");
        let running = fleet
            .inbox(ORDERED.after_dead_letter(AfterDeadLetter::Continue))
            .start()
            .await;
        fleet.publish(&["a-1", "a-2", "a-3", "a-4"]);
        fleet.expect_in_order(&["a-1", "a-3", "a-4"]).await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["rejected"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn keys_of_any_length_and_content_are_compared_as_bytes() {
        let fleet = Fleet::<Db>::new().await;
        let long: String = std::iter::repeat_with(fastrand::alphanumeric)
            .take(10_000)
            .collect();
        let (long, longer) = (format!("{long}é"), format!("{long}éé"));
        let alike = [
            ("k", "K"),
            ("p", "p "),
            ("e", "é"),
            ("z\0a", "z\0b"),
            ("'\\\"{,}", "NULL"),
            (&long, &longer),
        ];
        fleet.clerk.fail(|run| {
            run.id
                .starts_with("head")
                .then(|| HandlerError::reject("not for us"))
        });
        let running = fleet
            .inbox(STORED.order_by(&Place::KeyProperty))
            .start()
            .await;
        for (n, (key, other)) in alike.into_iter().enumerate() {
            for (name, key) in [("head", key), ("behind", key), ("c0", other)] {
                fleet
                    .sandbox
                    .deliver(message(&format!("{name}-{}", n + 1)).key(key))
                    .await;
            }
        }
        fleet
            .until_rows(0, "status IN ('pending', 'processing')")
            .await;
        fleet.expect(&ids(1, alike.len())).await;
        assert_eq!(fleet.rows("status = 'waiting'").await, 6);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missing_key_is_a_dead_letter_that_names_the_pointer() {
        let fleet = Fleet::<Db>::new().await;
        let running = fleet
            .inbox(ORDERED)
            .register(fleet.clerk.handler::<Db>(AUDIT))
            .start()
            .await;
        for payload in [
            "{}",
            r#"{"customer":null}"#,
            r#"{"customer":[]}"#,
            "no JSON",
            "{}",
        ] {
            fleet
                .sandbox
                .deliver(Envelope::new(payload).id(payload))
                .await;
        }
        fleet.deliver(&["a-1"]).await;
        fleet.expect(&["a-1"]).await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["no_ordering_key"; 4]);
        for text in fleet.sandbox.dead_letter_texts().await {
            assert!(text.contains("/customer"), "{text}");
        }
        // Under the id of a processed message, the missing key is not what is wrong, for either consumer.
        fleet.sandbox.deliver(Envelope::new("{}").id("a-1")).await;
        assert_eq!(fleet.sandbox.dead_letters().await[4..], ["collision"; 2]);
        assert_eq!(fleet.booked("audit").await.len(), 5);
        running.stop().await;
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn order_holds_through_random_failures_in_three_processes() {
            let fleet = Fleet::<Db>::new().await;
            let ids = ids(8, 20);
            fleet
                .clerk
                .fail(|_| (fastrand::u8(..5) == 0).then(|| "bad luck".into()));
            let alone = fleet.inbox(ORDERED).start().await;
            let sharing = fleet
                .worker(ORDERED.messages_per_transaction(16))
                .start()
                .await;
            for some in ids.chunks(40) {
                let passing = fleet
                    .worker(ORDERED.batch(BatchLimits::new(4)))
                    .start()
                    .await;
                for few in some.chunks(3) {
                    fleet.deliver(few).await;
                }
                passing.stop().await;
            }
            fleet.expect_in_order(&ids).await;
            tokio::join!(alone.stop(), sharing.stop());
        }
    }
);

/// SQLite is excluded, because it has only one writer.
mod races {
    use super::*;

    on_each_server_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn a_slow_and_failing_head_delays_only_its_own_ordering_key() {
            for spec in [ORDERED, ORDERED.batch(BatchLimits::new(10))] {
                let fleet = Fleet::<Db>::new().await;
                let hold = fleet.clerk.hold(|run| run.id == "e-1");
                fleet.clerk.fail(|run| {
                    (run.id == "e-1" && run.attempt == 1)
                        .then(|| HandlerError::retry_after(SECOND / 2, "not yet"))
                });
                let running = fleet.inbox(spec).concurrency(2).start().await;
                fleet.deliver(&["e-1", "e-2", "e-3"]).await;
                hold.until_it_has(1).await;
                fleet.deliver(&["f-1"]).await;
                fleet.expect(&["f-1"]).await;
                drop(hold);
                fleet.expect_in_order(&["f-1", "e-1", "e-2", "e-3"]).await;
                let mut began = Vec::from_iter(fleet.clerk.runs().into_iter().map(|run| run.id));
                began.dedup();
                assert_eq!(began, ["e-1", "f-1", "e-1", "e-2", "e-3"]);
                running.stop().await;
            }
        }

        /// The insert sees an unfinished predecessor, which finishes before it can see the new row.
        #[tokio::test(flavor = "multi_thread")]
        async fn a_message_that_is_stored_just_as_its_predecessor_ends_gets_its_turn() {
            let fleet = Fleet::<Db>::new().await;
            fleet.store(ORDERED, &["a-1"]).await;
            let (hold, gate) = (fleet.clerk.hold(|_| true), Gate::default());
            let running = fleet
                .inbox(ORDERED)
                .on_fail_point(gate.at(FailPoint::BeforeStore))
                .start()
                .await;
            hold.until_it_has(1).await;
            fleet.publish(&["a-2"]);
            gate.until_reached().await;
            drop(hold);
            fleet.expect(&["a-1"]).await;
            several_polls().await;
            drop(gate);
            fleet.expect_in_order(&["a-1", "a-2"]).await;
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_second_receipt_is_not_visible_before_the_first_with_the_same_ordering_key() {
            let fleet = Fleet::<Db>::new().await;
            let lock = "UPDATE accounts SET balance = 1 WHERE id = 'acc-2'";
            fleet.with_the_receipt_of("a-1", lock).await;
            let one = fleet.inbox(ORDERED).claim_timeout(HOUR / 60).start().await;
            let other = fleet
                .builder(ORDERED)
                .source("orders", fleet.sandbox.broker.queue("other"))
                .start()
                .await;
            let mut holder = fleet.sandbox.pool.begin().await.unwrap();
            sqlx::raw_sql(lock).execute(&mut *holder).await.unwrap();
            fleet.publish(&["a-1"]);
            Db::until_one_waits(&fleet.sandbox.pool).await;
            fleet.sandbox.broker.publish("other", message("a-2"));
            several_polls().await;
            assert_eq!(fleet.rows("TRUE").await, 0);
            assert_eq!(fleet.sandbox.broker.settled(), []);
            holder.rollback().await.unwrap();
            fleet.expect_in_order(&["a-1", "a-2"]).await;
            tokio::join!(one.stop(), other.stop());
        }
    );
}

/// A tool that recreates the tables may leave out their `COLLATE "C"`.
#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn keys_stay_in_order_in_tables_with_an_english_collation() {
    let fleet = Fleet::<sqlx::Postgres>::new().await;
    let english = r#"ALTER TABLE inbox_messages ALTER status TYPE text COLLATE "en-x-icu",
        ALTER ordering_key TYPE text COLLATE "en-x-icu""#;
    fleet.sandbox.run(english).await;
    let running = fleet.inbox(ORDERED).start().await;
    fleet.publish(&ids(2, 5));
    fleet.expect_in_order(&ids(2, 5)).await;
    running.stop().await;
}
