//! Batch handlers and shared transactions work as they do inline.

use std::sync::{Arc, Mutex};

use inbox_guarantees::{BuilderExt as _, on_each_database_tiered};
use inbox_runtime::handler::{BatchLimits, HandlerSpec};
use inbox_runtime::testing::FailPoint;

use crate::scene::{Gate, SECOND, STORED, Scene, ids};

const IN_BATCHES: HandlerSpec = STORED.batch(BatchLimits::new(10).linger(SECOND));

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_batch_is_filled_and_only_the_failing_message_is_charged_an_attempt() {
        let scene = Scene::<Db>::new().await;
        let mut ids = ids(30, 1);
        scene.store(IN_BATCHES, &ids).await;
        scene.clerk.reject("c13-1");
        let running = scene.worker(IN_BATCHES).start().await;
        ids.remove(13);
        scene.expect(&ids).await;
        scene.until_rows(1, "status = 'dead'").await;
        assert_eq!(scene.rows("status = 'done'").await, 29);
        assert_eq!(
            scene.clerk.runs().iter().map(|run| run.batch).max(),
            Some(10)
        );
        assert_eq!(scene.sandbox.dead_letters().await, ["rejected"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_share_transactions_and_only_successful_ones_are_marked_done() {
        let scene = Scene::<Db>::new().await;
        let mut ids = ids(20, 6);
        scene.store(STORED, &ids).await;
        scene
            .clerk
            .fail(|run| run.id.starts_with("c13-").then(|| "never".into()));
        let steps = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&steps);
        let inbox = scene
            .worker(STORED.max_attempts(2).messages_per_transaction(8))
            .concurrency(1)
            .skip_slow_start();
        let running = inbox
            .on_fail_point(move |point, _| noted.lock().unwrap().push(point))
            .start()
            .await;
        ids.retain(|id| !id.starts_with("c13-"));
        scene.expect(&ids).await;
        scene.until_rows(6, "status = 'dead'").await;
        assert_eq!(scene.rows("status = 'done'").await, 114);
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
        let scene = Scene::<Db>::new().await;
        let mut ids = ids(10, 1);
        scene.store(IN_BATCHES, &ids).await;
        let gate = Gate::default();
        let running = scene
            .worker(IN_BATCHES)
            .concurrency(1)
            .on_fail_point(gate.at(FailPoint::BeforeClaim))
            .start()
            .await;
        gate.until_reached().await;
        scene.lease_to_a_stranger(&ids.remove(4), 3600).await;
        drop(gate);
        scene.expect(&ids).await;
        running.stop().await;
        assert_eq!(scene.sandbox.ledger_total().await, 9);
        assert!(scene.clerk.runs().iter().all(|run| run.attempt == 1));
    }
);
