//! Replays and new messages share a consumer's workers, whichever of them has the backlog.

use inbox_guarantees::{BuilderExt as _, on_each_database};
use inbox_runtime::HandlerError;
use inbox_runtime::admin::Filter;

use crate::fleet::{Fleet, STORED};

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_single_worker_alternates_between_replays_and_new_rows() {
        let fleet = Fleet::<Db>::new().await;
        fleet.clerk.fail(|_| Some(HandlerError::reject("a bug")));
        let running = fleet.inbox(STORED).start().await;
        fleet.publish(&["old-1", "old-2", "old-3"]);
        fleet.until_rows(3, "status = 'dead'").await;
        running.stop().await;
        fleet.clerk.repair();
        fleet.store(STORED, &["new-1", "new-2", "new-3"]).await;
        let admin = fleet.sandbox.admin().await;
        let (letters, all) = (admin.dead_letters(), Filter::new().all_consumers());
        letters.replay_all(&all, drop).await.unwrap();

        // With a window of one row, the ledger shows the order of the leases.
        let worker = fleet.worker(STORED).concurrency(1).prefetch(1);
        let running = worker.start().await;
        fleet.sandbox.until_count(6, "ledger").await;
        running.stop().await;
        let booked = fleet.booked("billing").await;
        let alternates = booked.windows(2).all(|ids| ids[0][..3] != ids[1][..3]);
        assert!(alternates, "{booked:?}");
    }
);
