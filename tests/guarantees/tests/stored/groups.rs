//! Batch handlers and shared transactions work as they do inline.

use std::sync::{Arc, Mutex};

use inbox_guarantees::{BuilderExt as _, on_each_database_tiered};
use inbox_runtime::__internal::{BatchLimits, HandlerSpec};
use inbox_runtime::testing::FailPoint;

use crate::fleet::{Fleet, Gate, SECOND, STORED, ids};

const IN_BATCHES: HandlerSpec = STORED.batch(BatchLimits::new(10).linger(SECOND));

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_batch_is_filled_and_only_the_failing_message_is_charged_an_attempt() {
        let fleet = Fleet::<Db>::new().await;
        let mut ids = ids(30, 1);
        fleet.store(IN_BATCHES, &ids).await;
        fleet.clerk.reject("c13-1");
        let running = fleet.worker(IN_BATCHES).start().await;
        ids.remove(13);
        fleet.expect(&ids).await;
        fleet.until_rows(1, "status = 'dead'").await;
        assert_eq!(fleet.rows("status = 'done'").await, 29);
        assert_eq!(
            fleet.clerk.runs().iter().map(|run| run.batch).max(),
            Some(10)
        );
        assert_eq!(fleet.sandbox.dead_letters().await, ["rejected"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_share_transactions_and_only_successful_ones_are_marked_done() {
        let fleet = Fleet::<Db>::new().await;
        let mut ids = ids(20, 6);
        fleet.store(STORED, &ids).await;
        fleet
            .clerk
            .fail(|run| run.id.starts_with("c13-").then(|| "never".into()));
        let steps = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&steps);
        let inbox = fleet
            .worker(STORED.max_attempts(2).messages_per_transaction(8))
            .concurrency(1);
        let running = inbox
            .on_fail_point(move |point, _| noted.lock().unwrap().push(point))
            .start()
            .await;
        ids.retain(|id| !id.starts_with("c13-"));
        fleet.expect(&ids).await;
        fleet.until_rows(6, "status = 'dead'").await;
        assert_eq!(fleet.rows("status = 'done'").await, 114);
        running.stop().await;
        assert!(
            steps
                .lock()
                .unwrap()
                .windows(2)
                .any(|two| two == [FailPoint::AfterCommit; 2]),
            "none was shared"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_batch_continues_without_the_message_whose_lease_was_stolen() {
        let fleet = Fleet::<Db>::new().await;
        let mut ids = ids(10, 1);
        fleet.store(IN_BATCHES, &ids).await;
        let gate = Gate::default();
        let running = fleet
            .worker(IN_BATCHES)
            .concurrency(1)
            .on_fail_point(gate.at(FailPoint::BeforeClaim))
            .start()
            .await;
        gate.until_reached().await;
        fleet.lease_to_a_stranger(&ids.remove(4), 3600).await;
        drop(gate);
        fleet.expect(&ids).await;
        running.stop().await;
        assert_eq!(fleet.sandbox.ledger_total().await, 9);
        assert!(fleet.clerk.runs().iter().all(|run| run.attempt == 1));
    }
);
