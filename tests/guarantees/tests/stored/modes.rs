//! Inline and stored handlers share deliveries, workers and message ids.

use inbox_guarantees::{
    BuilderExt as _, eventually, on_each_database_tiered, on_each_server_tiered,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::handler::{HandlerSpec, Mode};
use inbox_runtime::{HandlerError, RetryPolicy};
use sqlx::Sqlite;

use crate::scene::{AUDIT, INLINE, ORDERED, SECOND, STORED, Scene, ids, message, several_polls};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_delivery_is_acked_once_when_one_consumer_has_stored_it_and_the_other_processed_it() {
        let scene = Scene::<Db>::new().await;
        let hold = scene.clerk.hold(|run| run.consumer == "audit");
        let running = scene
            .inbox(STORED)
            .register(scene.clerk.handler::<Db>(AUDIT))
            .start()
            .await;
        let monitor = running.monitor();
        scene.publish(&["a-1"]);
        hold.until_it_has(1).await;
        several_polls().await;
        assert_eq!(scene.sandbox.broker.settled(), []);
        drop(hold);
        scene.sandbox.until_acked().await;
        scene.expect(&["a-1"]).await;
        running.stop().await;
        assert_eq!(scene.booked("audit").await, ["a-1"]);
        assert_eq!(scene.sandbox.broker.settled().len(), 1);
        assert_eq!((monitor.total().stored, monitor.total().processed), (1, 2));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_processed_in_either_mode_is_a_duplicate_in_both() {
        let scene = Scene::<Db>::new().await;
        let ids = ids(1, 4);
        for (known, spec) in [INLINE, ORDERED, ORDERED, INLINE].into_iter().enumerate() {
            let running = scene.inbox(spec).start().await;
            let monitor = running.monitor();
            scene.deliver(&ids[..=known]).await;
            scene.expect(&ids[..=known]).await;
            running.stop().await;
            assert_eq!(monitor.total().duplicates, known as u64);
        }
        assert_eq!(scene.rows("TRUE").await, 2, "a duplicate was stored");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_is_stored_although_another_consumer_has_processed_it() {
        let scene = Scene::<Db>::new().await;
        for spec in [AUDIT, STORED] {
            scene
                .inbox(spec)
                .build()
                .await
                .unwrap()
                .run_until(scene.deliver(&["a-1"]))
                .await;
        }
        assert_eq!(scene.rows("consumer_name = 'billing'").await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_finished_row_that_outlives_its_claim_is_not_taken_for_a_parked_copy() {
        let scene = Scene::<Db>::new().await;
        scene.store(STORED, &["a-1"]).await;
        scene
            .sandbox
            .run("UPDATE inbox_messages SET status = 'done'")
            .await;
        scene
            .sandbox
            .broker
            .publish_redelivered("orders", message("a-1"));
        scene
            .inbox(INLINE)
            .build()
            .await
            .unwrap()
            .run_until(scene.sandbox.until_acked())
            .await;
        assert_eq!(scene.booked("billing").await, ["a-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn old_and_new_instances_running_together_process_each_message_once() {
        let scene = Scene::<Db>::new().await;
        let ids = ids(12, 5);
        scene
            .clerk
            .fail(|run| (run.id.ends_with("-2") && run.attempt == 1).then(|| "not yet".into()));
        // The old instance parks failed messages.
        let without_delays = scene
            .sandbox
            .broker
            .queue("old")
            .with_capabilities(Capabilities::new());
        let old = scene
            .builder(INLINE)
            .source("orders", without_delays)
            .retry(
                RetryPolicy::default()
                    .first_delay(SECOND / 100)
                    .max_delay(SECOND / 10)
                    .max_delay_in_memory(SECOND / 1000),
            );
        let (old, new) = tokio::join!(old.start(), scene.inbox(ORDERED).start());
        for some in ids.chunks(4) {
            for id in some {
                scene.sandbox.broker.publish("old", message(id));
            }
            scene.deliver(some).await;
        }
        scene.until_rows(0, "status <> 'done'").await;
        tokio::join!(old.stop(), new.stop());
        scene.expect(&ids).await;
        assert_eq!(scene.sandbox.dead_letters().await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_switched_back_to_inline_drains_its_stored_messages() {
        let scene = Scene::<Db>::new().await;
        let ids = ids(2, 4);
        scene.store(ORDERED, &ids).await;
        // A redelivery does not jump the queue.
        scene
            .sandbox
            .broker
            .publish_redelivered("orders", message("c0-4"));
        let running = scene.inbox(INLINE).start().await;
        scene.expect_in_order(&ids).await;
        scene.sandbox.until_acked().await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_switched_to_stored_drains_its_parked_messages() {
        let scene = Scene::<Db>::new().await;
        scene
            .clerk
            .fail(|_| Some(HandlerError::retry_after(600 * SECOND, "not yet")));
        let without_delays = scene
            .sandbox
            .broker
            .queue("orders")
            .with_capabilities(Capabilities::new());
        let old = scene
            .builder(INLINE)
            .source("orders", without_delays)
            .start()
            .await;
        scene.deliver(&["a-1"]).await;
        old.stop().await;
        scene.clerk.repair();
        let new = scene.inbox(ORDERED).start().await;
        scene.deliver(&["a-1"]).await;
        scene
            .sandbox
            .run("UPDATE inbox_messages SET next_attempt_at = stored_at")
            .await;
        scene.expect(&["a-1"]).await;
        assert_eq!(scene.clerk.attempts("a-1"), [1, 2]);
        new.stop().await;
    }
);

mod with_an_inline_consumer {
    use super::*;

    on_each_server_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn stored_consumers_delay_neither_an_inline_one_nor_the_broker() {
            let scene = Scene::<Db>::new().await;
            let ids = ids(40, 1);
            let hold = scene.clerk.hold(|run| run.consumer != "audit");
            let shipping = scene
                .clerk
                .handler::<Db>(HandlerSpec::new("shipping", "ship").mode(Mode::Stored));
            let inbox = scene
                .inbox(STORED)
                .register(shipping)
                .register(scene.clerk.handler::<Db>(AUDIT));
            let running = inbox.concurrency(4).prefetch(8).start().await;
            let monitor = running.monitor();
            scene.deliver(&ids[..10]).await;
            hold.until_it_has(3).await;
            scene.deliver(&ids[10..]).await;
            assert_eq!(scene.booked("audit").await.len(), ids.len());
            assert_eq!(
                monitor.total().failures,
                0,
                "it took a timeout to free a worker"
            );
            drop(hold);
            scene.expect(&ids).await;
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_copy_of_an_in_flight_message_is_acked_without_waiting_for_it() {
            let scene = Scene::<Db>::new().await;
            let hold = scene.clerk.hold(|_| true);
            let running = scene.inbox(ORDERED).concurrency(1).start().await;
            scene.publish(&["a-1"]);
            hold.until_it_has(1).await;
            scene.deliver(&["a-1", "a-2"]).await;
            drop(hold);
            scene.expect_in_order(&["a-1", "a-2"]).await;
            running.stop().await;
        }
    );

    /// A running handler holds the only write lock.
    #[tokio::test(flavor = "multi_thread")]
    async fn on_sqlite_a_receipt_gets_its_turn_between_two_handlers() {
        let scene = Scene::<Sqlite>::new().await;
        scene.store(STORED, &["a-1", "b-1", "c-1"]).await;
        let first = scene.clerk.hold(|run| run.id == "a-1");
        let others = scene.clerk.hold(|run| run.id != "a-1");
        let running = scene.inbox(STORED).start().await;
        first.until_it_has(1).await;
        scene.publish(&["d-1"]);
        eventually("it is delivered", || async {
            scene.sandbox.broker.queue_state("orders").outstanding == 1
        })
        .await;
        several_polls().await;
        drop(first);
        scene.sandbox.until_acked().await;
        drop(others);
        scene.expect(&["a-1", "b-1", "c-1", "d-1"]).await;
        running.stop().await;
    }
}
