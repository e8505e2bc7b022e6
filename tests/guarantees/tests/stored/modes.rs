//! Inline and stored handlers share deliveries, workers and message ids.

use inbox_guarantees::{
    BuilderExt as _, eventually, on_each_database_tiered, on_each_server_tiered,
};
use inbox_runtime::__internal::{HandlerSpec, Mode};
use inbox_runtime::HandlerError;
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::config::RetryPolicy;
use sqlx::Sqlite;

use crate::fleet::{AUDIT, Fleet, INLINE, ORDERED, SECOND, STORED, ids, message, several_polls};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_delivery_is_acked_once_when_one_consumer_has_stored_it_and_the_other_processed_it() {
        let fleet = Fleet::<Db>::new().await;
        let hold = fleet.clerk.hold(|run| run.consumer == "audit");
        let running = fleet
            .inbox(STORED)
            .register(fleet.clerk.handler::<Db>(AUDIT))
            .start()
            .await;
        let monitor = running.monitor();
        fleet.publish(&["a-1"]);
        hold.until_it_has(1).await;
        several_polls().await;
        assert_eq!(fleet.sandbox.broker.settled(), []);
        drop(hold);
        fleet.sandbox.until_acked().await;
        fleet.expect(&["a-1"]).await;
        running.stop().await;
        assert_eq!(fleet.booked("audit").await, ["a-1"]);
        assert_eq!(fleet.sandbox.broker.settled().len(), 1);
        assert_eq!((monitor.total().stored, monitor.total().processed), (1, 2));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_processed_in_either_mode_is_a_duplicate_in_both() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ids(1, 4);
        for (known, spec) in [INLINE, ORDERED, ORDERED, INLINE].into_iter().enumerate() {
            let running = fleet.inbox(spec).start().await;
            let monitor = running.monitor();
            fleet.deliver(&ids[..=known]).await;
            fleet.expect(&ids[..=known]).await;
            running.stop().await;
            assert_eq!(monitor.total().duplicates, known as u64);
        }
        assert_eq!(fleet.rows("TRUE").await, 2, "a duplicate was stored");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_is_stored_although_another_consumer_has_processed_it() {
        let fleet = Fleet::<Db>::new().await;
        for spec in [AUDIT, STORED] {
            fleet.forget_builds().await;
            fleet
                .inbox(spec)
                .build()
                .await
                .unwrap()
                .run_until(fleet.deliver(&["a-1"]))
                .await;
        }
        assert_eq!(fleet.rows("consumer_name = 'billing'").await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_finished_row_that_outlives_its_claim_is_not_taken_for_a_parked_copy() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(STORED, &["a-1"]).await;
        fleet
            .sandbox
            .run("UPDATE inbox_messages SET status = 'done'")
            .await;
        fleet
            .sandbox
            .broker
            .publish_redelivered("orders", message("a-1"));
        fleet
            .inbox(INLINE)
            .build()
            .await
            .unwrap()
            .run_until(fleet.sandbox.until_acked())
            .await;
        assert_eq!(fleet.booked("billing").await, ["a-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn old_and_new_instances_running_together_process_each_message_once() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ids(12, 5);
        fleet
            .clerk
            .fail(|run| (run.id.ends_with("-2") && run.attempt == 1).then(|| "not yet".into()));
        // The old instance parks failed messages.
        let without_delays = fleet
            .sandbox
            .broker
            .queue("old")
            .with_capabilities(Capabilities::new());
        let old = fleet
            .builder(INLINE)
            .source("orders", without_delays)
            .retry(
                RetryPolicy::default()
                    .first_delay(SECOND / 100)
                    .max_delay(SECOND / 10)
                    .max_delay_in_memory(SECOND / 1000),
            );
        let (old, new) = tokio::join!(old.start(), fleet.inbox(ORDERED).start());
        for some in ids.chunks(4) {
            for id in some {
                fleet.sandbox.broker.publish("old", message(id));
            }
            fleet.deliver(some).await;
        }
        fleet.until_rows(0, "status <> 'done'").await;
        tokio::join!(old.stop(), new.stop());
        fleet.expect(&ids).await;
        assert_eq!(fleet.sandbox.dead_letters().await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_switched_back_to_inline_drains_its_stored_messages() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ids(2, 4);
        fleet.store(ORDERED, &ids).await;
        // A redelivery does not jump the queue.
        fleet
            .sandbox
            .broker
            .publish_redelivered("orders", message("c0-4"));
        let running = fleet.inbox(INLINE).start().await;
        fleet.expect_in_order(&ids).await;
        fleet.sandbox.until_acked().await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_switched_to_stored_drains_its_parked_messages() {
        let fleet = Fleet::<Db>::new().await;
        fleet
            .clerk
            .fail(|_| Some(HandlerError::retry_after(600 * SECOND, "not yet")));
        let without_delays = fleet
            .sandbox
            .broker
            .queue("orders")
            .with_capabilities(Capabilities::new());
        let old = fleet
            .builder(INLINE)
            .source("orders", without_delays)
            .start()
            .await;
        fleet.deliver(&["a-1"]).await;
        old.stop().await;
        fleet.clerk.repair();
        let new = fleet.inbox(ORDERED).start().await;
        fleet.deliver(&["a-1"]).await;
        fleet
            .sandbox
            .run("UPDATE inbox_messages SET next_attempt_at = stored_at")
            .await;
        fleet.expect(&["a-1"]).await;
        assert_eq!(fleet.clerk.attempts("a-1"), [1, 2]);
        new.stop().await;
    }
);

mod with_an_inline_consumer {
    use super::*;

    on_each_server_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn stored_consumers_delay_neither_an_inline_one_nor_the_broker() {
            let fleet = Fleet::<Db>::new().await;
            let ids = ids(40, 1);
            let hold = fleet.clerk.hold(|run| run.consumer != "audit");
            let shipping = fleet
                .clerk
                .handler::<Db>(HandlerSpec::new("shipping", "ship").mode(Mode::Stored));
            let inbox = fleet
                .inbox(STORED)
                .register(shipping)
                .register(fleet.clerk.handler::<Db>(AUDIT));
            let running = inbox.concurrency(4).prefetch(8).start().await;
            let monitor = running.monitor();
            fleet.deliver(&ids[..10]).await;
            hold.until_it_has(3).await;
            fleet.deliver(&ids[10..]).await;
            assert_eq!(fleet.booked("audit").await.len(), ids.len());
            assert_eq!(
                monitor.total().failures,
                0,
                "it took a timeout to free a worker"
            );
            drop(hold);
            fleet.expect(&ids).await;
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_copy_of_an_in_flight_message_is_acked_without_waiting_for_it() {
            let fleet = Fleet::<Db>::new().await;
            let hold = fleet.clerk.hold(|_| true);
            let running = fleet.inbox(ORDERED).concurrency(1).start().await;
            fleet.publish(&["a-1"]);
            hold.until_it_has(1).await;
            fleet.deliver(&["a-1", "a-2"]).await;
            drop(hold);
            fleet.expect_in_order(&["a-1", "a-2"]).await;
            running.stop().await;
        }
    );

    /// A running handler holds the only write lock.
    #[tokio::test(flavor = "multi_thread")]
    async fn on_sqlite_a_receipt_gets_its_turn_between_two_handlers() {
        let fleet = Fleet::<Sqlite>::new().await;
        fleet.store(STORED, &["a-1", "b-1", "c-1"]).await;
        let first = fleet.clerk.hold(|run| run.id == "a-1");
        let others = fleet.clerk.hold(|run| run.id != "a-1");
        let running = fleet.inbox(STORED).start().await;
        first.until_it_has(1).await;
        fleet.publish(&["d-1"]);
        eventually("it is delivered", || async {
            fleet.sandbox.broker.queue_state("orders").outstanding == 1
        })
        .await;
        several_polls().await;
        drop(first);
        fleet.sandbox.until_acked().await;
        drop(others);
        fleet.expect(&["a-1", "b-1", "c-1", "d-1"]).await;
        running.stop().await;
    }
}
