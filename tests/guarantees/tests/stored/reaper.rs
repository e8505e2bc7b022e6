//! Any running process releases expired leases completely.

use inbox_guarantees::{BuilderExt as _, eventually, on_each_database_tiered};
use sqlx::{Database as _, Postgres};

use crate::fleet::{AUDIT, Fleet, ORDERED, SECOND, STORED};

const RELEASED: &str = "status = 'pending' AND claimed_at IS NULL AND claimed_by IS NULL AND claim_token IS NULL \
                        AND lost_leases = 1";

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_stale_lease_is_released_by_a_process_with_other_consumers_and_its_start_is_counted()
    {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(ORDERED, &["a-1", "a-2", "b-1"]).await;
        fleet.lease_to_a_stranger("a-1", 1).await;
        // This lease is older than the reaper's own lease duration, but has not expired.
        fleet.lease_to_a_stranger("b-1", 3600).await;
        let reaper = fleet.worker(AUDIT).lease(SECOND).start().await;
        fleet.until_rows(1, RELEASED).await;
        reaper.stop().await;
        assert_eq!(
            fleet
                .rows("message_id = 'b-1' AND claim_token = 'strange'")
                .await,
            1
        );

        let running = fleet.worker(ORDERED).start().await;
        fleet.expect_in_order(&["a-1", "a-2"]).await;
        assert_eq!(fleet.clerk.attempts("a-1"), [2]);
        assert_eq!(fleet.clerk.attempts("a-2"), [1]);
        running.stop().await;
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn twelve_thousand_stale_leases_are_each_released_once_in_bounded_statements() {
            let fleet = Fleet::<Db>::new().await;
            fleet.store(STORED, &["a-1"]).await;
            fleet.lease_to_a_stranger("a-1", -1).await;
            let same = "consumer_name, source, status, headers, payload, received_at, next_attempt_at, claimed_at, \
                        claimed_by, claim_token, is_stored";
            fleet.sandbox.run(&format!(
                "INSERT INTO inbox_messages (message_id, {same}) \
                 WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 120) \
                 SELECT concat(a.i, '-', b.i), {same} FROM inbox_messages, n a, n b WHERE b.i <= 100"
            ))
            .await;
            let (one, other) = tokio::join!(fleet.inbox(AUDIT).start(), fleet.inbox(AUDIT).start());
            eventually("all are released", || async {
                // Counting them takes the server a while.
                tokio::time::sleep(SECOND / 2).await;
                fleet.rows(RELEASED).await == 12_001
            })
            .await;
            tokio::join!(one.stop(), other.stop());
            // Only PostgreSQL shows which transaction wrote a row.
            if Db::NAME == Postgres::NAME {
                let most = fleet
                    .sandbox
                    .count("inbox_messages GROUP BY xmin::text ORDER BY 1 DESC LIMIT 1")
                    .await;
                assert!(most <= 10_000, "{most} rows in one transaction");
            }
        }
    }
);
