//! A failed message waits in the database without blocking others.

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, TestDatabase as _, eventually, on_each_database_tiered, on_each_server_tiered,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{Envelope, HandlerError};

use crate::fleet::{Fleet, HOUR, ORDERED, SECOND, STORED, ids, several_polls};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_scheduled_retry_holds_neither_a_delivery_nor_a_lease() {
        let fleet = Fleet::<Db>::new().await;
        fleet.clerk.fail(|run| {
            (run.id == "updated").then(|| HandlerError::retry_after(HOUR, "not created yet"))
        });
        let running = fleet.inbox(STORED).concurrency(1).start().await;
        fleet.deliver(&["updated"]).await;
        let waits = format!(
            "status = 'pending' AND claimed_at IS NULL AND next_attempt_at > {}",
            Db::in_seconds(3500)
        );
        fleet.until_rows(1, &waits).await;
        // Neither a copy nor another's success shortens the wait.
        fleet.deliver(&["updated", "created"]).await;
        fleet.expect(&["created"]).await;
        several_polls().await;
        assert_eq!(fleet.clerk.attempts("updated"), [1]);

        fleet.clerk.repair();
        let sql =
            "UPDATE inbox_messages SET next_attempt_at = received_at WHERE message_id = 'updated'";
        fleet.sandbox.run(sql).await;
        fleet.expect(&["created", "updated"]).await;
        assert_eq!(
            fleet.sandbox.attempts("updated").await,
            0,
            "success forgets the failures"
        );
        assert!(
            fleet
                .sandbox
                .broker
                .settled()
                .iter()
                .all(|settled| settled.disposition == Disposition::Ack)
        );
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failing_message_backs_off_until_it_is_a_dead_letter() {
        let fleet = Fleet::<Db>::new().await;
        let (good, first) = (ids(20, 1), SECOND / 10);
        fleet
            .clerk
            .fail(|run| (run.id == "bad").then(|| "never".into()));
        let inbox = fleet.inbox(STORED.max_attempts(5));
        let running = inbox
            .retry(RetryPolicy::default().first_delay(first))
            .start()
            .await;
        fleet.publish(&["bad"]);
        fleet.publish(&good);
        fleet.until_rows(1, "status = 'dead'").await;
        fleet.expect(&good).await;
        assert_eq!(fleet.clerk.attempts("bad"), [1, 2, 3, 4, 5]);
        for two in fleet.clerk.runs_of("bad").windows(2) {
            let gap = two[1].at - two[0].at;
            assert!(
                gap >= first - SECOND / 1000,
                "{gap:?} after attempt {}",
                two[0].attempt
            );
        }
        assert_eq!(fleet.sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert_eq!(fleet.sandbox.claims("bad").await, 0);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_corrupt_row_is_dead_lettered_with_a_reason_and_does_not_block_its_ordering_key() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ids(17, 3);
        fleet.store(ORDERED, &ids).await;
        fleet
            .sandbox
            .run("UPDATE inbox_messages SET headers = '{' WHERE message_id = 'c0-1'")
            .await;
        let running = fleet.worker(ORDERED).start().await;
        fleet.expect_in_order(&ids[1..]).await;
        assert_eq!(fleet.rows("status = 'dead'").await, 1);
        let texts = fleet.sandbox.dead_letter_texts().await;
        assert!(
            matches!(&texts[..], [text] if text.contains("headers")),
            "{texts:?}"
        );
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_fails_on_everything_opens_the_breaker_and_the_database_keeps_the_rest()
    {
        let fleet = Fleet::<Db>::new().await;
        fleet.clerk.fail(|_| Some("a mistake in the deploy".into()));
        let running = fleet
            .inbox(STORED.max_attempts(1))
            .concurrency(1)
            .circuit_breaker(inbox_runtime::config::CircuitBreaker::default().failure_threshold(3))
            .start()
            .await;
        let monitor = running.monitor();
        fleet.deliver(&ids(20, 1)).await;
        eventually("the breaker opens", || async {
            monitor.health().alerts.subjects(AlertKind::BreakerOpen) == ["billing"]
        })
        .await;
        // Storing a message does not count as a success of the handler.
        fleet.deliver(&["a-1"]).await;
        several_polls().await;
        fleet.clerk.repair();
        fleet.until_rows(0, "status NOT IN ('done', 'dead')").await;
        assert_eq!(
            fleet.sandbox.dead_letters().await,
            ["attempts_exhausted"; 3]
        );
        assert_eq!(fleet.sandbox.ledger_total().await, 18);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_that_no_message_has_opens_the_breaker_and_the_broker_keeps_the_rest() {
        let fleet = Fleet::<Db>::new().await;
        for id in ids(20, 1) {
            fleet
                .sandbox
                .publish(Envelope::new(r#"{"renamed":"a"}"#).id(id));
        }
        let running = fleet
            .inbox(ORDERED)
            .concurrency(1)
            .circuit_breaker(
                inbox_runtime::config::CircuitBreaker::default()
                    .failure_threshold(3)
                    .probe_interval(3600 * SECOND),
            )
            .start()
            .await;
        let monitor = running.monitor();
        eventually("the breaker opens", || async {
            monitor.health().alerts.subjects(AlertKind::BreakerOpen) == ["billing"]
        })
        .await;
        several_polls().await;
        running.stop().await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["no_ordering_key"; 3]);
        let queue = fleet.sandbox.broker.queue_state("orders");
        assert_eq!(queue.ready + queue.delayed, 17);
    }
);

mod locked {
    use super::*;

    on_each_server_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn a_row_locked_by_another_session_blocks_no_other_ordering_key() {
            let fleet = Fleet::<Db>::new().await;
            let ids = ids(25, 2);
            let locked = ["pending", "stale"].map(String::from);
            fleet.store(ORDERED, &[&locked[..], &ids].concat()).await;
            fleet.lease_to_a_stranger("stale", -1).await;
            let mut holder = fleet.sandbox.pool.begin().await.unwrap();
            for id in locked {
                let row = fleet
                    .sandbox
                    .number(&format!(
                        "SELECT id FROM inbox_messages WHERE message_id = '{id}'"
                    ))
                    .await;
                let lock = sqlx::AssertSqlSafe(format!(
                    "SELECT 1 FROM inbox_messages WHERE id = {row} FOR UPDATE"
                ));
                sqlx::raw_sql(lock).execute(&mut *holder).await.unwrap();
            }
            let running = fleet.worker(ORDERED).lease(2 * SECOND).start().await;
            fleet.expect_in_order(&ids).await;
            holder.rollback().await.unwrap();
            fleet.until_rows(52, "status = 'done'").await;
            assert_eq!(fleet.sandbox.ledger_total().await, 52);
            running.stop().await;
        }
    );
}
