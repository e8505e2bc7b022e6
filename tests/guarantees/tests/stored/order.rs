//! Messages with the same ordering key run in the order in which they were stored, without blocking other keys.

use inbox_guarantees::{
    BuilderExt as _, TestDatabase as _, on_each_database_tiered, on_each_server_tiered,
};
use inbox_runtime::admin::{Filter, ReplayRequest};
use inbox_runtime::handler::{BatchLimits, Mode, OnDeadLetter};
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, HandlerError, Place};

use crate::scene::{
    AUDIT, Gate, HOUR, ORDERED, SECOND, STORED, Scene, ids, message, several_polls,
};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replayed_message_runs_before_a_newer_head_that_is_pending_or_blocked() {
        let scene = Scene::<Db>::new().await;
        scene.clerk.reject("a-2");
        let running = scene.inbox(ORDERED).start().await;
        scene.publish(&["a-1", "a-2", "b-1"]);
        scene.until_rows(3, "status IN ('done', 'stopped')").await;
        running.stop().await;
        scene.clerk.repair();
        scene.store(ORDERED, &["b-2"]).await;

        let admin = scene.sandbox.admin().await;
        let request = ReplayRequest {
            id: "fix",
            by: "ada",
            reason: "a bug",
        };
        admin
            .messages()
            .replay(&Filter::new().all_consumers(), request, |_| {})
            .await
            .unwrap();
        let head = admin
            .messages()
            .blocked(&Filter::new())
            .await
            .unwrap()
            .entries[0]
            .head;
        admin.messages().resume(head, "ada").await.unwrap();
        let running = scene.worker(ORDERED).start().await;
        scene
            .expect_in_order(&["a-1", "a-1", "a-2", "b-1", "b-1", "b-2"])
            .await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_lettered_head_blocks_its_ordering_key_only_for_its_consumer() {
        let scene = Scene::<Db>::new().await;
        scene
            .clerk
            .fail(|run| match (run.consumer, run.id.as_str()) {
                ("billing", "a-2") => Some(HandlerError::reject("not for us")),
                ("billing", "b-1") => Some("never".into()),
                _ => None,
            });
        let audit = scene.clerk.handler::<Db>(
            AUDIT
                .mode(Mode::Stored)
                .order_by(const { &Place::payload("/customer") }),
        );
        let running = scene
            .inbox(ORDERED.max_attempts(2))
            .register(audit)
            .start()
            .await;
        scene.deliver(&["a-1", "a-2", "a-3", "b-1", "c-1"]).await;
        scene.until_rows(2, "status = 'stopped'").await;
        scene.deliver(&["a-2", "a-4", "b-2", "c-2"]).await;
        scene
            .until_rows(8, "consumer_name = 'audit' AND status = 'done'")
            .await;
        running.stop().await;

        scene.clerk.repair();
        let restarted = scene.worker(ORDERED).start().await;
        several_polls().await;
        scene.expect_in_order(&["a-1", "c-1", "c-2"]).await;
        assert_eq!(scene.sandbox.dead_letters().await.len(), 2);
        restarted.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_lettered_head_does_not_block_its_ordering_key_if_so_configured() {
        let scene = Scene::<Db>::new().await;
        scene.clerk.reject("a-2");
        let running = scene
            .inbox(ORDERED.on_dead_letter(OnDeadLetter::Continue))
            .start()
            .await;
        scene.publish(&["a-1", "a-2", "a-3", "a-4"]);
        scene.expect_in_order(&["a-1", "a-3", "a-4"]).await;
        assert_eq!(scene.sandbox.dead_letters().await, ["rejected"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn keys_of_any_length_and_content_are_compared_as_bytes() {
        let scene = Scene::<Db>::new().await;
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
        scene.clerk.fail(|run| {
            run.id
                .starts_with("head")
                .then(|| HandlerError::reject("not for us"))
        });
        let running = scene
            .inbox(STORED.order_by(&Place::KeyProperty))
            .start()
            .await;
        for (n, (key, other)) in alike.into_iter().enumerate() {
            for (name, key) in [("head", key), ("behind", key), ("c0", other)] {
                scene
                    .sandbox
                    .deliver(message(&format!("{name}-{}", n + 1)).key(key))
                    .await;
            }
        }
        scene
            .until_rows(0, "status IN ('pending', 'processing')")
            .await;
        scene.expect(&ids(1, alike.len())).await;
        assert_eq!(scene.rows("status = 'waiting'").await, 6);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missing_key_is_a_dead_letter_that_names_the_pointer() {
        let scene = Scene::<Db>::new().await;
        let running = scene
            .inbox(ORDERED)
            .register(scene.clerk.handler::<Db>(AUDIT))
            .start()
            .await;
        for payload in [
            "{}",
            r#"{"customer":null}"#,
            r#"{"customer":[]}"#,
            "no JSON",
            "{}",
        ] {
            scene
                .sandbox
                .deliver(Envelope::new(payload).id(payload))
                .await;
        }
        scene.deliver(&["a-1"]).await;
        scene.expect(&["a-1"]).await;
        // A message that was already processed is never dead-lettered.
        scene.sandbox.deliver(Envelope::new("{}").id("a-1")).await;
        assert_eq!(scene.sandbox.dead_letters().await, ["no_ordering_key"; 4]);
        for text in scene.sandbox.dead_letter_texts().await {
            assert!(text.contains("/customer"), "{text}");
        }
        assert_eq!(scene.booked("audit").await.len(), 5);
        running.stop().await;
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn order_holds_through_random_failures_in_three_processes() {
            let scene = Scene::<Db>::new().await;
            let ids = ids(8, 20);
            scene
                .clerk
                .fail(|_| (fastrand::u8(..5) == 0).then(|| "bad luck".into()));
            let alone = scene.inbox(ORDERED).start().await;
            let sharing = scene
                .worker(ORDERED.messages_per_transaction(16))
                .skip_slow_start()
                .start()
                .await;
            for some in ids.chunks(40) {
                let passing = scene
                    .worker(ORDERED.batch(BatchLimits::new(4)))
                    .start()
                    .await;
                for few in some.chunks(3) {
                    scene.deliver(few).await;
                }
                passing.stop().await;
            }
            scene.expect_in_order(&ids).await;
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
                let scene = Scene::<Db>::new().await;
                let hold = scene.clerk.hold(|run| run.id == "e-1");
                scene.clerk.fail(|run| {
                    (run.id == "e-1" && run.attempt == 1)
                        .then(|| HandlerError::retry_after(SECOND / 2, "not yet"))
                });
                let running = scene.inbox(spec).concurrency(2).start().await;
                scene.deliver(&["e-1", "e-2", "e-3"]).await;
                hold.until_it_has(1).await;
                scene.deliver(&["f-1"]).await;
                scene.expect(&["f-1"]).await;
                drop(hold);
                scene.expect_in_order(&["f-1", "e-1", "e-2", "e-3"]).await;
                let mut began = Vec::from_iter(scene.clerk.runs().into_iter().map(|run| run.id));
                began.dedup();
                assert_eq!(began, ["e-1", "f-1", "e-1", "e-2", "e-3"]);
                running.stop().await;
            }
        }

        /// The insert sees an unfinished predecessor, which finishes before it can see the new row.
        #[tokio::test(flavor = "multi_thread")]
        async fn a_message_that_is_stored_just_as_its_predecessor_ends_gets_its_turn() {
            let scene = Scene::<Db>::new().await;
            scene.store(ORDERED, &["a-1"]).await;
            let (hold, gate) = (scene.clerk.hold(|_| true), Gate::default());
            let running = scene
                .inbox(ORDERED)
                .on_fail_point(gate.at(FailPoint::BeforeStore))
                .start()
                .await;
            hold.until_it_has(1).await;
            scene.publish(&["a-2"]);
            gate.until_reached().await;
            drop(hold);
            scene.expect(&["a-1"]).await;
            several_polls().await;
            drop(gate);
            scene.expect_in_order(&["a-1", "a-2"]).await;
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_second_receipt_is_not_visible_before_the_first_with_the_same_ordering_key() {
            let scene = Scene::<Db>::new().await;
            let lock = "UPDATE accounts SET balance = 1 WHERE id = 'acc-2'";
            scene.with_the_receipt_of("a-1", lock).await;
            let one = scene.inbox(ORDERED).claim_timeout(HOUR / 60).start().await;
            let other = scene
                .builder(ORDERED)
                .source("orders", scene.sandbox.broker.queue("other"))
                .start()
                .await;
            let mut holder = scene.sandbox.pool.begin().await.unwrap();
            sqlx::raw_sql(lock).execute(&mut *holder).await.unwrap();
            scene.publish(&["a-1"]);
            Db::until_one_waits(&scene.sandbox.pool).await;
            scene.sandbox.broker.publish("other", message("a-2"));
            several_polls().await;
            assert_eq!(scene.rows("TRUE").await, 0);
            assert_eq!(scene.sandbox.broker.settled(), []);
            holder.rollback().await.unwrap();
            scene.expect_in_order(&["a-1", "a-2"]).await;
            tokio::join!(one.stop(), other.stop());
        }
    );
}
